"""The replicated commands, with a file for each type of value."""
