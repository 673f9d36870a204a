"""Applying ordered commands to the state machine, and what follows: replies, stale reads and the end of sessions."""
