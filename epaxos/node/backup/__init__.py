"""Backups: their file, taking one from a running replica or from stopped directories, and restoring one."""
