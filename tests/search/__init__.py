"""The searches that only maintainers run: the model, the mutants, and the random test of operations."""
