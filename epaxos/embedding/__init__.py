"""A replica inside a program of your own, under trio, asyncio or threads: as bytes, or as a replicated object."""
