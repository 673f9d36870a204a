"""The operating system, and utilities for trio: clocks, a signal, a nursery, and a thread for other programs."""
