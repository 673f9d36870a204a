"""Numbers on a command line that measure something: seconds, rates, percent."""

import math
from typing import Any, Final

import click


class Amount(click.FloatRange):
    """A finite number in a range. click's own ranges all accept `nan`."""

    name = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{value!r} is not a finite number.", param, ctx)
        return number


NOT_NEGATIVE: Final = Amount(min=0)
POSITIVE: Final = Amount(min=0, min_open=True)
PERCENT: Final = Amount(0, 100)
LIFETIME: Final = Amount(min=0.1)
"""The lifetime of a lock in seconds."""
