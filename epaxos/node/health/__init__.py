"""What a running replica knows of its own condition: its readiness, its status, its memory and its disk."""
