"""The admin subcommands of `EPAXOS`. The Redis server and the admin port of an embedded replica both answer them.

`kv/server/local.py` and `node/embedding/admin_port.py` call `answer`. No subcommand waits: a long operation is started
by one command, and observed by another.
"""

import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol as Interface

from epaxos.errors import EpaxosError, Refused
from epaxos.node.config.security import UserConfig
from epaxos.node.membership.change import ChangeRequest
from epaxos.node.monitor.public import public_status

OK: Final = b"+OK\r\n"


class Jobs(Interface):
    """The part of `membership.steps.ChangeRunner` through which remote clients start and follow a change."""

    def start(self, token: str, change: ChangeRequest, timeout_s: float, *, dry_run: bool = False) -> None:
        """See `ChangeRunner.start`."""

    def poll(self, token: str, *, cancel: bool = False) -> Mapping[str, object]:
        """See `ChangeRunner.poll`."""


class Administered(Interface):
    """The part of `Replica` that admin commands use."""

    def status(self) -> dict[str, Any]:
        """See `Replica.status`."""

    def members(self) -> Mapping[str, object]:
        """See `Replica.members`."""

    @property
    def changes(self) -> Jobs:
        """See `Replica.changes`."""

    def _prometheus_of(self, status: dict[str, Any]) -> str:
        """As `Replica.prometheus`, for this status."""

    def finish_upgrade(self, without: Collection[str] = ()) -> str:
        """See `Replica.finish_upgrade`."""

    def export(self, *arguments: str) -> bytes:
        """See `Replica.export`."""

    def scrub(self) -> int:
        """See `Replica.scrub`."""


class Request(NamedTuple):
    """The input of an admin command."""

    replica: Administered
    """The replica that received the command."""
    args: Sequence[str]
    """The arguments after the subcommand."""
    clients: Mapping[str, int]
    """The server's counters of connections."""
    user: UserConfig | None
    """The user of the connection."""


class AdminCommand(NamedTuple):
    """One subcommand."""

    name: str
    """The subcommand's name, in lower case."""
    arity: int
    """The number of words, `EPAXOS` included. As in Redis, a negative number is a minimum."""
    summary: str
    """One line of help for the subcommand."""
    run: Callable[[Request], str | bytes | None]
    """The handler. It returns the reply, or None for OK, and raises EpaxosError for an error reply."""
    changes: bool = False
    """True if the subcommand needs the admin role, because it changes the cluster or reads all data."""


def status_for(replica: Administered, user: UserConfig | None) -> dict[str, Any]:
    """Return the status as this user may see it. The whole status may name or quote keys outside a user's prefixes."""
    status = replica.status()
    return public_status(status) if user is None or user.prefixes else status


def _backup(request: Request) -> bytes:
    return request.replica.export(*request.args)


def _finish_upgrade(request: Request) -> None:
    if why_not := request.replica.finish_upgrade(request.args):
        raise Refused(why_not)


def _change(request: Request) -> str:
    token, *args = request.args
    match [arg.lower() for arg in args[:2]]:
        case ["start" | "check" as verb, seconds] if re.fullmatch(r"\d+(\.\d+)?(e[+-]\d+)?", seconds):
            request.replica.changes.start(token, ChangeRequest.parse(args[2:]), float(seconds), dry_run=verb == "check")
        case [] | ["cancel"]:
            pass
        case _:
            raise Refused("syntax error: `epaxos members`, `protocol` and `local-reads` send this command")
    return json.dumps(request.replica.changes.poll(token, cancel=len(args) == 1))


def _members(request: Request) -> str:
    return json.dumps(request.replica.members())


def _metrics(request: Request) -> str:
    return request.replica._prometheus_of(status_for(request.replica, request.user))


def _scrub(request: Request) -> str:
    return str(request.replica.scrub())


def _status(request: Request) -> str:
    return json.dumps({**status_for(request.replica, request.user), "clients": request.clients}, sort_keys=True)


COMMANDS: Final = {
    each.name.encode(): each
    for each in (
        AdminCommand("backup", -3, "BEGIN, READ or END a backup, or report it DONE.", _backup, True),
        AdminCommand("finishupgrade", -2, "Enable this release, without the named members.", _finish_upgrade, True),
        AdminCommand("change", -3, "Check, start, follow or cancel a change of the configuration.", _change, True),
        AdminCommand("members", 2, "The epoch, the protocol, the voters and the learners, as JSON.", _members),
        AdminCommand("metrics", 2, "Counters and latencies of this replica, for Prometheus.", _metrics),
        AdminCommand("scrub", 2, "Begin a check of this replica's disk, and return its number.", _scrub, True),
        AdminCommand("status", 2, "Counters and watermarks of this replica, as JSON.", _status),
    )
}


def answer(replica: Administered, args: Sequence[bytes], clients: Mapping[str, int], user: UserConfig | None) -> bytes:
    """Return the RESP reply to `EPAXOS` with a subcommand of `COMMANDS`."""
    command = COMMANDS[args[1].lower()]
    if len(args) < -command.arity or 0 < command.arity != len(args):
        return error(f"wrong number of arguments for 'epaxos|{command.name}' command")
    try:
        text = command.run(Request(replica, [arg.decode(errors="replace") for arg in args[2:]], clients, user))
    except EpaxosError as failure:
        return error(str(failure))
    data = text.encode() if isinstance(text, str) else text
    return OK if data is None else b"$%d\r\n%b\r\n" % (len(data), data)


def error(text: str) -> bytes:
    """Return `text` as a RESP error reply, on one line."""
    return b"-ERR %b\r\n" % " ".join(text.split()).encode()
