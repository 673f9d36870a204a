"""The shell, which drives the pure engine with sockets, a disk and a clock. It holds no rule of a protocol.

Begin with `incarnation.py`, which opens a replica, and `driver.py`, which runs its turns.
"""
