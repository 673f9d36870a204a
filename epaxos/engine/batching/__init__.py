"""Admission and batching: the way of a command from its submission to a proposed batch."""
