"""Checkpoints and their snapshots: writing, comparing, sending, fetching and installing them."""
