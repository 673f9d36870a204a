"""The helpers that all command-line programs share: output, tables, amounts and child processes."""
