"""Opens a replica inside a program, under trio, asyncio or threads. Begin with `opening`, which has `open_replica`.

`kv/`, `objects/` and `sqlite/` build on this package, and it imports none of them.
"""
