"""Compiled versions of pure modules; see `epaxos/accel.py`."""
