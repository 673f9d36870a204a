"""Batches on hot keys, which commit in one round trip although they conflict.

`contention` chooses which batches are scheduled, and `scheduled` runs their first ballot. `fixed_quorum` chooses the
majority that orders them, and `lateness` finds the replicas that hold them up.
"""
