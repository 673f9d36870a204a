"""What a replica reports: its events, its metrics, and the health of its cluster. `monitor/` serves them over HTTP."""
