"""The Redis front end: connections, and the commands that one replica answers alone."""
