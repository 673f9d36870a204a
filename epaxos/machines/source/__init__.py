"""The hash of the source that a method reaches. Logged commands carry it, so that edited code never runs them.

It reads the program's text, and no bytecode or value. So it is equal under every Python, library, tracer and setting.

**The hash is a stored format.** Any change of what the modules of this package find needs a cluster version:
otherwise a start after a crash would refuse unedited code. `tests/compat/test_source_hashes.py` pins it.
"""

from typing import Final

SOURCE_SINCE: Final = 12
"""The cluster version from which on commands carry the hash."""
