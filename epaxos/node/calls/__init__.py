"""The way of a call from its caller to the driver, and back. Begin with `dispatcher`."""
