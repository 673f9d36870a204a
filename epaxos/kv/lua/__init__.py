"""A small interpreter of Lua 5.1 that gives the same results on every machine.

It is pure Python. Nothing in it depends on addresses, hashes, clocks, the C library or Python's recursion limit. What a
script costs is counted by rules of its own (`run.py`), so every replica ends a script at the same point.
"""
