"""What all workloads share: their phases, the final read, and the account of their writes."""

import abc
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Any, Final

from epaxos.client import Word
from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import Call
from tests.search.operations.store.sites import Moment, Sites

Role = Callable[[Random], Awaitable[None]]
"""The life of one client."""

TIMEOUTS_S: Final = (0, "0.1", 1, 3)
"""Those of blocking commands."""
_JOB: Final = re.compile(rb"<job\d+>")


class Workload(abc.ABC):
    """Clients on keys of their own, and the promise that is checked for them. A broken one raises Violation."""

    moments: Sequence[Moment] = (Moment.COMMAND,)
    """The moments at which a fault is most likely to break the promise."""

    def __init__(self, sites: Sites) -> None:
        self.sites = sites

    @abc.abstractmethod
    def roles(self) -> Sequence[Role]:
        """Return the clients. Each must end once the clients rest, and the cluster is healthy."""

    def listeners(self) -> Sequence[Role]:
        """Return the clients that run until the end of the seed."""
        return ()

    async def prepare(self, store: Caller) -> None:  # noqa: B027
        """Write what the clients need."""

    async def release(self, store: Caller) -> None:  # noqa: B027
        """Give blocked clients what they wait for. It is called again while a client runs."""

    @abc.abstractmethod
    async def check(self, store: Caller) -> None:
        """Compare what the clients were told with the final state."""

    def new_job(self) -> bytes:
        """Return an element that `jobs_in` finds."""
        return b"<job%d>" % self.sites.unique()


def jobs_in(reply: object) -> list[bytes]:
    """Return the jobs anywhere in a reply."""
    if isinstance(reply, list):
        return [job for each in reply for job in jobs_in(each)]
    return [reply] if isinstance(reply, bytes) and _JOB.fullmatch(reply) else []


async def read_at_once(store: Caller, *commands: Sequence[Word]) -> Any:
    """Return the replies to these reads. A command of unknown outcome cannot take effect between two of them."""
    calls = (", ".join(f"'{word!s}'" for word in command) for command in commands)
    return await store.execute("EVAL", "return {" + ", ".join(f"redis.call({each})" for each in calls) + "}", 0)


def missing(writes: Mapping[bytes, Call], found: Iterable[bytes]) -> list[bytes]:
    """Return the acknowledged items that were not found. Raises Violation for one that is doubled, or was rejected."""
    counts = Counter(found)
    for item, count in counts.items():
        if count > 1:
            raise Violation(f"a write is doubled: {item!r} of {writes.get(item)}")
        if item not in writes or writes[item].has_failed:
            raise Violation(f"a write that failed has taken effect: {item!r} of {writes.get(item)}")
    return [item for item, call in writes.items() if call.is_done and item not in counts]


def account(writes: Mapping[bytes, Call], found: Iterable[bytes]) -> None:
    """Each acknowledged item must be found once, one of unknown outcome at most once, and a rejected one never."""
    for item in missing(writes, found):
        raise Violation(f"an acknowledged write is lost: {item!r} of {writes[item]}")
