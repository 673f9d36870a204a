"""What keys with a TTL need from the engine. Only this folder calls a machine's `Expiry`."""
