"""Tracks the command numbers of a `Session`, and the calls that were made with each number.

`stamps.Numbers` would not do, since a program may abandon a number, or pass a number that it has not taken.
"""

from collections import defaultdict
from dataclasses import dataclass


@dataclass(slots=True)
class Use:
    """What is known of the calls with one number."""

    calls: int = 0
    """How many calls are under way."""
    copies: int = 0
    """How many calls were not rejected, including those under way. Each of them may take effect."""
    fingerprint: bytes = b""
    """The fingerprint of the first call."""
    varies: bool = False
    """True if the calls may have had different fingerprints."""
    is_done: bool = False


class Window:
    """The numbers of a session that are still open. All numbers up to `low_watermark` are closed."""

    def __init__(self, last: int) -> None:
        self.last = last
        """The highest command number that a caller of the session has taken."""
        self.low_watermark = last
        self.named = 0
        """The highest number that a call has passed as `number`."""
        self.skipped = 0
        """The highest number known to be in use that did not come from `Session.take`. `take` continues above it."""
        self.uses: defaultdict[int, Use] = defaultdict(Use)

    @property
    def highest(self) -> int:
        """The highest number that is known to be in use."""
        return max(self.last, self.named, self.skipped)

    def skip(self, number: int) -> None:
        """Keep `Session.take` from returning this number, or a lower one."""
        self.skipped = max(self.skipped, number)

    def use(self, number: int) -> Use:
        """Return the record of the calls with this number.

        Calls with a number up to the low watermark are forgotten. Such a number counts as used by one unknown command
        that may have taken effect.
        """
        return self.uses[number] if number > self.low_watermark else Use(copies=1, varies=True)

    def may_have_applied(self, number: int) -> bool:
        """True unless every call with this number was rejected. Any thread may ask."""
        use = self.uses.get(number)
        return number <= self.low_watermark or (use is not None and use.copies > 0)

    def done(self, number: int) -> None:
        """Close a number that was taken: its outcome is known or no longer matters."""
        if self.low_watermark < number <= self.last:
            self.uses[number].is_done = True
            self._advance()

    def upto(self, last: int) -> dict[int, Use]:
        """Return the part of `uses` up to the number `last`."""
        is_near = last - self.low_watermark < len(self.uses)
        numbers = range(self.low_watermark + 1, last + 1) if is_near else self.uses
        return {n: self.uses[n] for n in numbers if n <= last and n in self.uses}

    def release(self, last: int) -> None:
        """Close all numbers up to `last`."""
        released = self.upto(last)
        self.low_watermark = last
        for number in released:
            del self.uses[number]
        self._advance()

    def _advance(self) -> None:
        while (use := self.uses.get(self.low_watermark + 1)) is not None and use.is_done:
            self.low_watermark += 1
            del self.uses[self.low_watermark]
