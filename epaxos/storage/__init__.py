"""Durable storage for the records of a replica: a write-ahead log in front of LMDB, in a locked data directory.

Begin with `interface.py`, which has the promises of a store. `wal_store.py` implements them on a real disk, and
`memory.py` in memory for the simulator. The engine decides which records must be durable, and when.
"""
