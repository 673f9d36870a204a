"""Opens a replica inside a program, under trio, asyncio or threads. Begin with `open_replica` in `opening.py`.

The files `*_port.py` answer on such a replica's client port: `admin_port.py` takes the connections.
"""
