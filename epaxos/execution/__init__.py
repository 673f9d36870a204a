"""The executors, which put decisions in order: by dependencies (`scc`), or by their index in one log (`total`)."""
