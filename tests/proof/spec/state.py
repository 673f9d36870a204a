"""The state of the specification. Every relation is false at first.

A message is a fact that stays true, so it can be lost, repeated or read late.
"""

# ruff: noqa: F821

submitted = state(Instance)  # PreAccept is sent
went_slow = state(Instance)  # the coordinator has sent Accept at ballot 0
went_fast = state(Instance)  # the coordinator has revealed a fast decision
lost = state(Instance)  # E1: PreAccept is sent, and the coordinator's record never reaches its disk
upgraded = state(Replica)  # the replica uses cluster version 4
registered = state(Replica, Instance)
unsynced = state(Replica, Instance)  # registered, in a record that a crash may lose
misses = state(Replica, Instance, Value)  # the conflict index: the vector lacks a registered rival of the instance
answered = state(Replica, Instance)  # PreAcceptOK is sent ...
answer = state(Replica, Instance, Value)  # ... with this vector ...
names = state(Replica, Instance, Instance)  # ... which covers this instance
above = state(Replica, Instance, Ballot)  # `bal` is above this ballot
proposed = state(Instance, Ballot, Value)  # Accept, or the union of L4
vote = state(Replica, Instance, Ballot, Value)  # AcceptOK
knows = state(Replica, Instance, Value)  # the phase is COM
decided = state(Instance, Value)  # some replica has ever decided this; also Commit
reply = state(Replica, Instance, Ballot)  # RecoverOK ...
reply_vote = state(Replica, Instance, Ballot, Ballot, Value)  # ... with the sender's votes ...
reply_answer = state(Replica, Instance, Ballot, Value)  # ... and its answer to PreAccept
candidate = state(Instance, Ballot, Value)  # Validate
has_quorum = state(Instance, Ballot)  # the recovery has found its candidate in the answers ...
quorum = state(Instance, Ballot, gives=Set)  # ... of this Q
tried = state(Replica, Instance, Value)  # K3; the code keeps the minimum of these vectors
validated = state(Replica, Instance, Ballot)  # the ValidateOK that the recovery reads ...
reported = state(Replica, Instance, Ballot, Instance)  # ... names this competitor ...
decisive = state(Replica, Instance, Ballot, Instance)  # ... as COMMITTED or AHEAD
waiting = state(Instance, Set)  # Waiting; k is the size of the set
collected = state(Instance)  # garbage collection may drop it ...
holders = state(Instance, gives=Set)  # ... since these replicas have it in a snapshot

# Only the proof uses these relations. No guard reads them.
offered = state(Instance, Value)  # proposed or decided
skipped = state(Replica, Instance, Ballot, Instance)  # the validation did not look at this garbage-collected instance
kept = state(Instance, Ballot)  # the candidate was proposed
chosen = state(Instance)  # there is a decision ...
choice = state(Instance, gives=Value)  # ... and this was the first
