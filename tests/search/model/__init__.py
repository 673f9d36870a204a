"""The model: the protocol objects that ship, in small worlds in which everything that can happen does.

There is no clock and no chance. A message that was sent stays in flight for ever, so loss, delay, repetition and
reordering are just orders of delivery. A timer may fire whenever it is set, and a recovery may begin whenever some
timing would begin it. The disk may take any time, and a replica may lose its power between any two events.

- `scope`: what a small world holds, by name.
- `site`: one replica with its disk, without a clock. It calls `EPaxos.step` and carries out the effects.
- `executing`: the same with execution, for the random walks.
- `table`: every local step is made once, however often it recurs.
- `invariants`: what must hold, of each step and of everything that was sent so far.
- `explore`: every state of a scope, breadth first.
- `walks` and `rates`: random walks through larger scopes, biased towards recoveries.
- `counterexample`: the steps to a violation, as a scenario file.
"""
