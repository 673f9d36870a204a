"""The executors, which put decisions in order: by their index in one log (`total`), or by dependencies.

The second is a hot path, so it is `ext/scc.py`.
"""
