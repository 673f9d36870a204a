"""The soak test: real replicas under a mixed load and faults, with checks of safety, bounds and recovery."""
