"""Helpers for the client port that do not depend on the state machine: admin commands, draining and limits."""
