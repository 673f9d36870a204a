"""The wake times of the engine's parts that seldom have work, such as checkpoints, repairs and expiry.

Such a part is a `Sleeper`, and sets its `wake_us` whenever it likes. `Alarms` keeps the earliest of those times. So a
turn finds out by one comparison that no part is due. The driver wakes at that earliest time, so no part can be
forgotten.
"""

from epaxos.protocols.interface import NEVER


class Sleeper:
    """A part of the engine that wants a turn at `wake_us`.

    In that turn the part must set a later `wake_us`. Otherwise the driver runs turns without a pause.
    """

    _wake_us = NEVER
    _alarms: Alarms | None = None

    @property
    def wake_us(self) -> int:
        """The monotonic time at which this part has work, or NEVER."""
        return self._wake_us

    @wake_us.setter
    def wake_us(self, at_us: int) -> None:
        before_us = self._wake_us
        self._wake_us = at_us
        if self._alarms is not None and at_us != before_us:
            self._alarms.moved(before_us, at_us)


class Alarms:
    """The earliest wake time of a few sleepers.

    With so few, scanning them all is as good as a heap, and leaves no stale entries.
    """

    __slots__ = ("next_us", "sleepers")

    def __init__(self, *sleepers: Sleeper) -> None:
        self.sleepers = sleepers
        self.next_us = min(each.wake_us for each in sleepers)
        for each in sleepers:
            each._alarms = self

    def moved(self, before_us: int, at_us: int) -> None:
        """Record that one part has moved its wake time."""
        if at_us < self.next_us:
            self.next_us = at_us
        elif before_us == self.next_us:
            self.next_us = min(each.wake_us for each in self.sleepers)
