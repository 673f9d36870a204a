"""The work of each command of `python -m tests.search`."""
