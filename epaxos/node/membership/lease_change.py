"""A change of the lease table, as an operator or a program asks for it. It is a part of a `ChangeRequest`.

The change names prefixes, and not a whole table. The voter that proposes it applies it to the table of its present
epoch, so two operators who change different prefixes lose nothing. This module reads no state of the cluster.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple
from urllib.parse import quote_from_bytes, unquote_to_bytes

from epaxos.engine.epochs.lease_table import LeasedPrefix, LeaseTable, default_lease_us
from epaxos.errors import ConfigError
from epaxos.node.config import nearest

VERBS: Final = ("lease", "unlease", "holder", "lease-ms")
"""The words of `EPAXOS CHANGE` that carry the fields of a `LeaseChange`."""
_RETRIED_MS: Final = 4_000
"""A write that waits for a lease of this length may reach the 5 s after which redis-py sends it again."""
_LOGGED_MAX: Final = 8
"""The most prefixes that a line of the log names."""

Prefixes = str | bytes | Iterable[str | bytes]
"""One key prefix, or several."""


def shown(prefix: bytes) -> str:
    """Return a prefix as the status shows it."""
    return prefix.decode(errors="backslashreplace")


def encoded(prefixes: Prefixes) -> tuple[bytes, ...]:
    """Return each prefix once, as bytes. Raises TypeError for anything but texts and bytes."""
    if isinstance(prefixes, Mapping):
        raise TypeError("the key prefixes are a list, and no mapping: `at` names the leaseholders of all of them")
    found = list(prefixes) if isinstance(prefixes, Iterable) and not isinstance(prefixes, str | bytes) else [prefixes]
    unique: dict[bytes, None] = {}
    for each in found:
        if not isinstance(each, str | bytes):
            raise TypeError(f"a key prefix is a str or bytes, not {each!r:.40}")
        unique[each.encode(errors="surrogateescape") if isinstance(each, str) else each] = None
    return tuple(unique)


class LeaseChange(NamedTuple):
    """The prefixes that begin or cease to be read locally."""

    add: tuple[bytes, ...] = ()
    """The prefixes to lease. A prefix that is already leased gets the new `holders`."""
    remove: tuple[bytes, ...] = ()
    holders: tuple[str, ...] = ()
    """The names of the leaseholders of `add`. If it is empty, every voter is a leaseholder, even a future voter."""
    lease_ms: int | None = None
    """The length of all leases. None keeps the present length, or derives a first length from the round trips."""
    removes_others: bool = False
    """True if `add` replaces the whole table. Only `Replica.local_reads` sets it, so `VERBS` has no word for it."""

    def __str__(self) -> str:
        parts = []
        if self.add:
            parts.append(f"read {_listed(self.add)} locally at {' '.join(self.holders) or 'every voter'}")
        if self.remove or not self.add:
            parts.append(f"end the local reads of {_listed(self.remove) or 'all prefixes'}")
        return ", ".join(parts if self.lease_ms is None else [*parts, f"with leases of {self.lease_ms} ms"])

    def pairs(self) -> list[tuple[str, str]]:
        """Return the change as pairs of a verb and its argument. A prefix is percent-encoded, since it is bytes."""
        fields = (
            map(quote_from_bytes, self.add),
            map(quote_from_bytes, self.remove),
            self.holders,
            () if self.lease_ms is None else (str(self.lease_ms),),
        )
        return [(verb, word) for verb, words in zip(VERBS, fields, strict=True) for word in words]

    @classmethod
    def parse(cls, words: Mapping[str, Sequence[str]]) -> LeaseChange | None:
        """Return the change with these arguments for each of `VERBS`, or None without any. Raises ConfigError."""
        add, remove, holders, lengths = (words[verb] for verb in VERBS)
        if not (add or remove or holders or lengths):
            return None
        if not add and (holders or lengths):
            raise ConfigError("holders and the length of a lease go with a prefix to lease")
        try:
            lease_ms = int(lengths[-1]) if lengths else None
        except ValueError:
            raise ConfigError(f"the length of a lease is a whole number of ms, not {lengths[-1]!r:.40}") from None
        return cls(encoded(map(unquote_to_bytes, add)), encoded(map(unquote_to_bytes, remove)), (*holders,), lease_ms)

    def check(self, voters: Sequence[str], table: LeaseTable | None) -> None:
        """Raise ConfigError unless the change fits a cluster with these voters and this table."""
        if self.lease_ms is not None and type(self.lease_ms) is not int:
            raise ConfigError(f"the length of a lease is a whole number of ms, not {self.lease_ms!r:.40}")
        if not all(isinstance(name, str) for name in self.holders):
            raise ConfigError(f"a leaseholder is the name of a voter, and {self.holders!r:.80} has something else")
        leased = [] if table is None else [row.prefix for row in table.prefixes]
        for prefix in self.remove:
            if prefix not in leased:
                advice = nearest(repr(shown(prefix)), [repr(shown(each)) for each in leased])
                raise ConfigError(f"{shown(prefix)!r:.80} is no prefix of the local reads{advice or ': there is none'}")
        following = self.applied_to(table, 0)
        if following is not None and (reason := following.refusal_reason(voters, table)):
            raise ConfigError(reason)

    def warning(self, request_timeout_ms: int) -> str:
        """Return a warning if a write could time out while it waits for such a lease to expire, or an empty text."""
        if not isinstance(self.lease_ms, int) or self.lease_ms < min(request_timeout_ms, _RETRIED_MS):
            return ""
        if self.lease_ms >= request_timeout_ms:
            risk, remedy = f"commands time out after {request_timeout_ms} ms", "limits.request_timeout_ms"
        else:
            risk = "a client that retries sooner applies a write several times, as redis-py does after 5 s"
            remedy = "the timeouts of your clients"
        return (
            f"when a leaseholder dies, writes wait for a lease of {self.lease_ms} ms, and {risk}: "
            f"choose a shorter lease, or raise {remedy}"
        )

    def applied_to(self, table: LeaseTable | None, rtt_us: int) -> LeaseTable | None:
        """Return the table after the change. `rtt_us` is the longest round trip between two voters."""
        rows = {} if table is None or self.removes_others else dict(table.prefixes)
        rows = {prefix: holders for prefix, holders in rows.items() if prefix not in self.remove}
        rows |= dict.fromkeys(self.add, self.holders)
        lease_us = default_lease_us(rtt_us) if table is None else table.lease_us
        return LeaseTable.of(
            map(LeasedPrefix._make, rows.items()), lease_us if self.lease_ms is None else self.lease_ms * 1_000
        )

    def is_in_force(self, table: LeaseTable | None) -> bool:
        """True if the change would leave that table as it is."""
        return self.applied_to(table, 0) == (table and table.declared)


def describe_leases(table: LeaseTable | None) -> str:
    """Return the text that describes a lease table in the event `epoch_entered`. It is empty without a table."""
    if table is None:
        return ""
    rows = [f"{shown(prefix)!r} at {' '.join(holders) or 'every voter'}" for prefix, holders in table.prefixes]
    if len(rows) > _LOGGED_MAX:
        rows[_LOGGED_MAX:] = [f"{len(rows) - _LOGGED_MAX} more"]
    text = f"; local reads of {', '.join(rows)}, with leases of {table.lease_us // 1_000} ms"
    return f"{text}; a leaseholder has returned" if table.is_automatic else text


def _listed(prefixes: Sequence[bytes]) -> str:
    return " ".join(repr(shown(prefix)) for prefix in prefixes)
