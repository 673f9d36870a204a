"""The values that loads write. They are random, since long links would compress a repeated value to almost nothing."""

import os
from collections.abc import Iterator
from functools import cache
from itertools import cycle
from typing import Final

POOL_BYTES: Final = 2 << 20
"""A value comes again only after commands of this size. That is four times as far as the links' zstd looks back."""
_COMMAND_BYTES_MIN: Final = 32


@cache
def random_values(size_bytes: int) -> Iterator[bytes]:
    """Return endless values of one size. They are drawn beforehand, so that a load spends no time on them."""
    return cycle([os.urandom(size_bytes) for _ in range(POOL_BYTES // max(size_bytes, _COMMAND_BYTES_MIN) + 1)])
