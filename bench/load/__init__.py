"""Load generators, and the tally of their outcomes."""
