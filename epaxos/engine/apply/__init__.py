"""Applying ordered commands to the state machine, and what follows from it: replies, stale reads and expiry."""
