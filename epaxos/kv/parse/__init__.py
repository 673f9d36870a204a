"""From the bytes of a client to packed commands."""
