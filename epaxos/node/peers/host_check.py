"""Detects hosts that compute differently. Each replica reports a checksum for each `Trait` of its host.

Say that IR runs on a processor without FMA. Its `0.5 ** x` differs in the last bit for one `x` in a thousand, and the
states diverge although the machine follows every rule. So replicas log each difference once, and the error of a
divergence lists them all. Sites in several regions have several time zones, so a difference alone does not fail `epaxos
health`. It fails once a write is seen to use that trait, which only SQLite can report.
"""

import enum
import functools
import math
import sys
import time
import zlib
from array import array
from contextlib import suppress
from datetime import UTC, datetime

from epaxos.machines.host_failures import zone_names
from epaxos.node.observe.logger import Log
from epaxos.node.peers.roster import Roster


class Trait(enum.Enum):
    """A property of the host on which a machine's results may depend. Reports carry the names."""

    LIBM = "`**` and `math` (its C library or its processor rounds otherwise)"
    LOCAL_TIME = "the local time zone"
    ZONES = "the time zone files"


@functools.cache
def checksum(trait: Trait) -> int:
    """Return the checksum of sample results. This takes 0.1 s for `ZONES`, and a few milliseconds otherwise."""
    if trait is Trait.LIBM:
        functions = (math.exp, math.log, math.log10, math.sin, math.atan, math.tanh, math.erf, (0.3).__pow__)
        return zlib.crc32(array("d", (function(n / 1009) for function in functions for n in range(1, 4000))))
    seasons_s = range(86_400, 2**31, 7_889_400)  # from 1970 to 2038
    if trait is Trait.LOCAL_TIME:
        return zlib.crc32(array("i", (time.localtime(each).tm_gmtoff for each in seasons_s)))
    import zoneinfo

    found, recent = 0, [datetime.fromtimestamp(each, UTC) for each in seasons_s[200:250]]  # zone updates change these
    for name in sorted(zone_names()):
        with suppress(Exception):  # a corrupt file is a difference, and must not stop a program that never reads it
            zone = zoneinfo.ZoneInfo.no_cache(name)
            found = zlib.crc32(repr((name, [each.astimezone(zone).utcoffset() for each in recent])).encode(), found)
    return found


class HostCheck:
    """Compares the traits in the reports of the other voters with those of this host."""

    def __init__(self, roster: Roster, log: Log, *, runs_program: bool) -> None:
        """Without `runs_program`, as in the key-value store, no trait matters, so none is reported."""
        self._roster = roster
        self._log = log
        self._used: set[Trait] = set()
        self._logged: set[str] = set()
        # Reading all zone files is slow, so skip it unless the program has imported `zoneinfo`.
        traits = (each for each in Trait if runs_program and (each is not Trait.ZONES or "zoneinfo" in sys.modules))
        self._own = {trait: f"{trait.name}={checksum(trait):08x}" for trait in traits}
        self.defects: list[str] = []
        """The differences in traits that a write has used, for the status."""
        roster.me.report = roster.me.report._replace(host=tuple(self._own.values()))

    def _differences(self) -> list[tuple[Trait, str]]:
        return [
            (trait, f"the host of {peer.name} differs from this one in {trait.value}")
            for trait, own in self._own.items()
            for peer in self._roster.others()
            if any(theirs != own and theirs.startswith(f"{trait.name}=") for theirs in peer.report.host)
        ]

    def look(self, *used: Trait) -> None:
        """React to a new report or epoch, or to traits that the machine has turned out to use."""
        self._used.update(used)
        for _, text in self._differences():
            if text not in self._logged:
                self._logged.add(text)
                self._log.event("hosts_differ", f"{text}: the state machine must not depend on that")
        advice = "which the machine may use, so the states may come apart: make the hosts alike, or do without it"
        before, self.defects = (
            self.defects,
            [f"{text}, {advice}" for of, text in self._differences() if of in self._used],
        )
        for text in self.defects:
            if text not in before:
                self._log.event("code_differs", text)

    def explained(self, divergence: str) -> str:
        """Return the text of a divergence, preceded by each difference between the hosts as a possible cause."""
        return "".join(f"{text}, which may be the cause; " for _, text in self._differences()) + divergence
