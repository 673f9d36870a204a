"""The checks of `epaxos import --dry-run` beyond single keys: whether the cluster can take the place of the source."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from epaxos.cli.importing.redis_connection import Connection
from epaxos.cli.restore_keys import NAMED_MAX
from epaxos.client.link import encode
from epaxos.kv.keyspace.store import NAMES
from epaxos.kv.parse.command_table import TABLE
from epaxos.kv.rebuild import Write
from epaxos.kv.usage import overhead
from epaxos.node.observe.health import Status

_DISK_FACTOR: Final = 5
"""The disk for each byte of state: two snapshots, the log after each, and partly filled pages."""
_SHOWN: Final = 10
_OWN: Final = frozenset(("hpexpiretime",))
"""The commands that an import sends itself, and the store lacks."""
_TYPES: Final = {name: kind for kind, name in NAMES.items()}


class Checks:
    """Collects what a dry run finds."""

    def __init__(self) -> None:
        self._policy = ""
        self._commands: dict[str, int] = {}
        self._long: list[str] = []
        """The first strings that no single command could write."""
        self._long_count = 0
        self._content_bytes = 0
        self._overhead_bytes = 0
        self._shortages: list[str] = []

    def add_key(self, kind: bytes, name: bytes, length: int) -> None:
        """Count a key that the import would add. `length` is that of `redis_values.LENGTH`."""
        self._overhead_bytes += overhead(_TYPES[kind], length)
        self._content_bytes += len(name) + length * (kind == b"string")

    def add_elements(self, kind: bytes, writes: Iterable[Write]) -> None:
        """Count a page of such a key."""
        if kind != b"string":
            self._content_bytes += sum(len(word) for write in writes for word in write.arguments)

    def add_long(self, key: bytes) -> None:
        """Take note of a string above `limits.value_bytes`."""
        self._long_count += 1
        if self._long_count <= NAMED_MAX:
            self._long.append(key.decode(errors="backslashreplace"))

    async def look_at_source(self, source: Connection, info: Mapping[str, str]) -> None:
        """Take the policy and the commands from INFO. Those of administrators and replicas concern no program."""
        self._policy = info.get("maxmemory_policy", "").replace("noeviction", "")
        lacking = {name: calls for name, calls in calls_of(info).items() if calls and not _is_known(name)}
        about = await source.exchange([encode(("COMMAND", "INFO", name)) for name in lacking])
        pairs = zip(lacking.items(), about, strict=True)
        self._commands = {name: calls for (name, calls), said in pairs if not _is_for_admins(said)}

    def look_at_cluster(self, statuses: Iterable[Status]) -> None:
        """Compare the counted keys with the room of each replica that has answered."""
        for status in statuses:
            memory, disk = status.get("memory", {}), status.get("disk", {})
            if memory.get("max_bytes"):
                left_bytes = memory["max_bytes"] - memory["used_bytes"]
                self._compare(status, self._memory_bytes, left_bytes, "memory", "Raise limits.memory_bytes")
            if "left_bytes" in disk:
                advice = "Enlarge it, or raise limits.map_bytes"
                self._compare(status, _DISK_FACTOR * self._content_bytes, disk["left_bytes"], "disk", advice)

    def _compare(self, status: Status, needed_bytes: int, left_bytes: int, room: str, advice: str) -> None:
        if needed_bytes > (left_bytes := max(left_bytes, 0)):
            self._shortages.append(
                f"the data does not fit the {room} of {status['name']}: it needs about {needed_bytes / 1e6:,.0f} MB, "
                f"and {left_bytes / 1e6:,.0f} MB are left. {advice}"
            )

    @property
    def _memory_bytes(self) -> int:
        return self._content_bytes + self._overhead_bytes

    @property
    def fits(self) -> bool:
        """False if a replica lacks room."""
        return not self._shortages

    def report(self) -> dict[str, Any]:
        """Return the fields for `--json`."""
        return {
            "eviction_policy": self._policy or None,
            "missing_commands": self._commands,
            "too_long_for_set": self._long,
            "memory_bytes": self._memory_bytes,
            "fits": self.fits,
        }

    def warnings(self) -> Iterator[str]:
        """Yield a line for each finding."""
        if self._policy:
            yield (
                f"the source may evict keys ({self._policy}). The store evicts none, and refuses writes when it is "
                "full. Keep a cache on Redis"
            )
        if self._commands:
            counted = sorted(f"{name.replace('|', ' ').upper()} ({n:,})" for name, n in self._commands.items())
            yield f"the source has counted calls of commands that the store lacks: {', '.join(counted)}"
        if self._long:
            more = f" and {self._long_count - _SHOWN:,} more" * (self._long_count > _SHOWN)
            yield (
                "these strings can be copied, but are too long for a program to SET again: "
                f"{', '.join(map(repr, self._long[:_SHOWN]))}{more}. Raise limits.value_bytes and limits.batch_bytes"
            )
        yield from self._shortages


def calls_of(info: Mapping[str, str]) -> dict[str, int]:
    """Return how often a server has run each command. A subcommand follows its command after a `|`."""
    lines = ((name.removeprefix("cmdstat_"), text) for name, text in info.items() if name.startswith("cmdstat_"))
    return {name: int(numbers_of(text).get("calls", 0)) for name, text in lines}


def numbers_of(text: str) -> dict[str, str]:
    """Return the parts of a value of INFO such as `keys=2,expires=1`."""
    return dict(part.partition("=")[::2] for part in text.split(","))


def _is_known(name: str) -> bool:
    command, _, second = name.partition("|")
    spec = TABLE.get(command.encode())
    if spec is None:
        return command in _OWN
    return not spec.subcommands or second in ("", "help", *(each.name for each in spec.subcommands))


def _is_for_admins(said: Any) -> bool:
    """Read a reply to COMMAND INFO, which some servers refuse."""
    return isinstance(said, list) and bool(said and said[0]) and b"admin" in said[0][2]
