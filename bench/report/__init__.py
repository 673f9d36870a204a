"""Results as HTML, and the difference between two results."""
