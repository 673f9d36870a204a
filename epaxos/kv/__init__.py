"""The key-value store that Redis clients use.

Each layer imports only earlier ones: `lua`, `keyspace`, `commands`, `parse`, `scripting`, `machine`, `server`.
"""
