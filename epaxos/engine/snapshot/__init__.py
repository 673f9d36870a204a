"""Checkpoints and their snapshots: writing, comparing, sending, fetching and installing them.

Begin with `checkpoints.py`, which has the steps from a checkpoint to compaction. `transfer.py` handles the messages.
"""
