"""Fault injection on real processes, with a check of the outcome."""
