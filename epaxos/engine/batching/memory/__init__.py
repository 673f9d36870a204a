"""What the memory of the voters can afford. Only this folder calls a machine's `MemoryUse`."""
