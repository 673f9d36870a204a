"""Watches a running replica: its readiness, its status, its memory and its disk."""
