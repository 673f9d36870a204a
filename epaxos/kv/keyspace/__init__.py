"""The data: keys, typed values, expiry times and pub/sub channels."""
