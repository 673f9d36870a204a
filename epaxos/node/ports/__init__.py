"""What answers on the client port, whichever machine the replica runs."""
