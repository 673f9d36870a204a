"""The values and records of epochs: configurations, peers and log segments. See docs/explanation/epochs.md."""
