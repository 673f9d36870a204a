"""Sessions: each numbered command of a client takes effect once, however often it is sent."""
