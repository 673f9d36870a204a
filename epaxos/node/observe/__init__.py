"""What a replica reports: its events, its metrics, and the health of its cluster. `node/monitor/` serves them over HTTP."""
