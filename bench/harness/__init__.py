"""Clusters to measure: real processes, or whole engines in virtual time."""
