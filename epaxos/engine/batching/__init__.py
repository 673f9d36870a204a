"""Admission and batching: the path of a command from its submission to a proposed batch.

A submission waits in `queue.py` as one or more slices (`slices.py`). `admission.py` forms batches of them, and
`in_flight.py` tracks each batch until it is answered.
"""
