"""Replicated SQLite. `machine.py` applies commands at every replica, and `handle.py` is what a program calls.

Only the machine's side imports `sqlite3`, which some builds of Python lack.
"""
