"""Carries a program's calls to the driver, with their sessions and retries. Begin with `dispatcher.py`."""
