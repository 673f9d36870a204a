"""Utilities for trio: clocks, a signal, a nursery, and a thread for programs that do not run trio."""
