"""The shares of restricted users in the connections, sessions and marks of `WATCH` that all users compete for.

Without them, a program that may only read could leak connections or sessions until no writer gets one. `scripts.py`
has the share in the loaded scripts. The marks of all users together are bounded too, since every replica holds them.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Sequence
from typing import Final, Protocol as Interface

from epaxos.engine.sessions.session_table import Sessions
from epaxos.engine.sessions.stamps import SessionId
from epaxos.errors import Rejected
from epaxos.kv import replies
from epaxos.kv.parse.items import Item, Local, Refused
from epaxos.node.config.limits import LimitsConfig
from epaxos.node.config.security import UserConfig

READERS_SHARE: Final = 0.5
"""The share of all users of the role `read` together."""
PREFIXES_SHARE: Final = 0.9
"""The share of each writer with prefixes. It is large because that may be the cluster's only application."""
READER_MARKS_MAX: Final = 64
"""The most connections of readers that watch one key at one replica. Those of all replicas stay below `MAX_MARKS`, so
they displace no writer's mark."""
MARKS_SHARE: Final = 0.25
"""The share of `limits.pending_bytes` that the marks of one replica's connections may have. If all of these end at
once, the commands that remove the marks must fit the queue. Otherwise the marks would stay at every replica."""
FEW_MARKS_BYTES: Final = 8 << 10
"""A connection may always have marks of this size, so a hoarder stops no ordinary transaction."""
_MARK_BYTES: Final = 200
"""About the memory of a mark, without its key."""

_TOO_MANY_MARKS: Final = Refused(
    replies.failure(Rejected("busy", f"{READER_MARKS_MAX} connections of the role read watch this key"))
)


class Client(Interface):
    """A connection, as its share sees it."""

    user: UserConfig | None
    watched: Collection[bytes]


class Keeper(Interface):
    """The part of the dispatcher that shares use."""

    @property
    def session_table(self) -> Sessions:
        """The open sessions of the cluster."""

    def now_us(self) -> int:
        """Return the time of the monotonic clock."""


def marks_bytes(keys: Collection[bytes]) -> int:
    """Estimate the memory of the marks on these keys."""
    return sum(map(len, keys)) + len(keys) * _MARK_BYTES


def is_reader(user: UserConfig | None) -> bool:
    """True for a user of the role `read`."""
    return user is not None and user.role == "read"


class Shares:
    """Tells whether a user may take more. `connected` is a live view of the replica's connections."""

    def __init__(
        self, dispatcher: Keeper, limits: LimitsConfig, users: Sequence[UserConfig], connected: Collection[Client]
    ) -> None:
        self._dispatcher = dispatcher
        self.reload(limits, users)
        self._connected = connected
        self._opening: defaultdict[int, OrderedDict[SessionId, int]] = defaultdict(OrderedDict)
        """The tag of a user -> its sessions that may be in flight, each with the deadline of its opening."""

    def reload(self, limits: LimitsConfig, users: Sequence[UserConfig]) -> None:
        """Take the limits and the users that the shares follow from."""
        self._limits = limits
        self._readers = [user for user in users if is_reader(user)]

    def may_connect(self, client: Client, user: UserConfig) -> bool:
        """True if a connection may log in as this user."""
        group, most = self._share(user, self._limits.connections)
        if user.is_free or len(self._connected) <= most:
            return True
        held = Counter(each.user.name for each in self._connected if each.user is not None and each is not client)
        return sum(held[each.name] for each in group) < most

    def open_session(self, user: UserConfig, session: SessionId) -> Refused | None:
        """Count a session that a restricted user is about to open, or return the refusal."""
        group, most = self._share(user, self._limits.sessions)
        if sum(self._sessions_of(each.tag) for each in group) >= most:
            whose = "the role read" if is_reader(user) else f"user {user.name}"
            return Refused(replies.failure(Rejected("busy", f"{whose} has its share of limits.sessions, {most}")))
        self._opening[user.tag][session] = self._dispatcher.now_us() + self._limits.request_timeout_ms * 1_000
        return None

    def close_session(self, session: SessionId) -> None:
        """Stop counting a session as in flight."""
        self._opening.get(session.tag, OrderedDict()).pop(session, None)

    def watching(self, client: Client, item: Item) -> Item:
        """Return the item, or the refusal of a WATCH.

        Marks are replicated, so closing their client at the memory limit would free them too late.
        """
        if not (isinstance(item, Local) and item.args[0].lower() == b"watch"):
            return item
        keys = {key for key in item.args[1:] if key not in client.watched}
        if marks_bytes(keys) + marks_bytes(client.watched) > FEW_MARKS_BYTES:
            most_bytes = int(MARKS_SHARE * self._limits.pending_bytes)
            held_bytes = sum(marks_bytes(each.watched) for each in self._connected if each.watched)
            if held_bytes and held_bytes + marks_bytes(keys) > most_bytes:
                detail = f"watched keys may take {most_bytes} bytes at a replica, a quarter of limits.pending_bytes"
                return Refused(replies.failure(Rejected("too_large", detail)))
        if not is_reader(client.user):
            return item
        watchers = (each for each in self._connected if each.watched and is_reader(each.user))
        marks = Counter(key for each in watchers for key in keys.intersection(each.watched))
        return _TOO_MANY_MARKS if max(marks.values(), default=0) >= READER_MARKS_MAX else item

    def _share(self, user: UserConfig, limit: int) -> tuple[Sequence[UserConfig], int]:
        """Return the users that have one share with this user, and its size."""
        group, share = (self._readers, READERS_SHARE) if is_reader(user) else ([user], PREFIXES_SHARE)
        return group, max(1, int(share * limit))

    def _sessions_of(self, tag: int) -> int:
        table, opening, now_us = self._dispatcher.session_table, self._opening[tag], self._dispatcher.now_us()
        while opening and ((first := next(iter(opening))) in table or opening[first] <= now_us):
            del opening[first]
        return table.tagged[tag] + len(opening)
