"""The model: the protocol objects that ship, in small worlds in which everything that can happen does.

There is no clock and no chance. A message that was sent stays in flight for ever, so loss, delay, repetition and
reordering are just orders of delivery. A timer may fire whenever it is set, and a recovery may begin whenever some
timing would begin it. The disk may take any time, and a replica may lose its power between any two events.

- `scope`: what a small world holds, by name.
- `site`: one replica with its disk, without a clock. It calls `EPaxos.step` and carries out the effects.
- `executing`: the same with execution, for the random walks.
- `memo`: every local step is made once, however often it recurs.
- `invariants`: what must hold, of each step and of everything that was sent so far.
- `explore`: every state of a scope, breadth first.
- `walks` and `rates`: random walks through larger scopes, biased towards recoveries.
- `counterexample`: the steps to a violation, as a scenario file.

Each pair of kinds of instances has a scope with one recovery. To stay small, these scopes lose all Nacks, and deliver
an answer or a vote only when its receiver can use it. Every second walk mixes all kinds, in any order.

In one walk of eight, coordinators take no part in the recoveries of their instances. Those recoveries then wait for
each other, which reaches the rules W1, W3 and W6. In another one of eight, coordinators crash right after they have
sent or decided an instance whose record is not durable. The scopes `early…` and `slow-disk` explore that too. In a
third one, and in the scope `stall`, distant peers decide an instance while its coordinator's disk stalls.

The random walks also execute the decided instances, and a quarter of them have slow disks. Some have checkpoints:
replicas compact their logs and fetch snapshots while old messages are in flight. Admission and sessions are not part of
the model. The simulator covers them.
"""
