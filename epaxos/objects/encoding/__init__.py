"""The parts of `values.Codec`, and `hint_checks.py`, which tells from annotations what a codec could not encode."""
