"""Benchmarks and fault tests that only this project's tests and checks run."""
