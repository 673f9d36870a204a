"""Pulling the executed log from peers, and serving it to them: how learners and lagging voters follow."""
