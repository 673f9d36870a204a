"""The health of a cluster, as a pure function of the statuses of its replicas.

The verdict counts only what the statuses show. A link counts if neither end says that it is down.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import combinations, permutations
from typing import Any, Final, NamedTuple

from epaxos.engine.batching.memory.pressure import Pressure
from epaxos.quorums import quorums

NO_QUORUM: Final = "no quorum: it serves no command but stale reads until it connects to more peers"
NO_MAJORITY: Final = "no majority: it serves commands only while its leader keeps a commit quorum"
"""In place of `NO_QUORUM`, if the commit quorum is below the majority."""
BOOTSTRAPPING: Final = "a new cluster begins once each voter has reached all others"
TOO_FAR: Final = "its handshake needs two round trips, and timed out: raise limits.handshake_timeout_ms at all sites"

PORT_FULL: Final = "its client port is full: close idle clients, or raise limits.connections and reload"
TOO_OLD: Final = "its release is too old for this command: stop all replicas, and start them with this release"
AWAITS_CODE: Final = "it waits for "
"""The start of the `not_ready_reason` of a replica whose code cannot run a command. The error follows a colon."""
RESTORING: Final = "is restoring the cluster"
"""A part of every replica's `not_ready_reason` while its cluster is being restored."""
CLOCK_OFF_US: Final = 1_000_000
"""A replica's clock is reported if it is off by this much."""
SESSIONS_PERCENT: Final = 80
"""The table of sessions is reported if it is this full, in percent of `limits.sessions`."""
_ANSWERED: Final = frozenset({"denied", "running", "foreign"})
"""The marks of a `Status` with an `error` that show that some server has answered."""
_LEASE_CAUSES: Final = {
    "silent": "it did not answer a write in time",
    "unlinked": "a voter had no link to it",
    "shutdown": "it has shut down",
    "revoked": "its lease is revoked",
    "restarted": "it has restarted",
    "dropped_entry": "a new leader has dropped a write",
    "behind": "too many leased writes wait for execution there",
}
"""The explanation of each cause of a revocation, and of each state of a leaseholder that has given up its lease."""

Status = dict[str, Any]
"""The status that a replica reports of itself, or its `name` and the `error` if it does not answer.

`denied` marks an error in the credentials of the client, which says nothing about the replica. `running` marks an error
that the replica gave on its HTTP port. `foreign` marks an address at which another server answers. `read_replica` marks
a replica that the client's file declares as a read replica.
"""


class Health(NamedTuple):
    """The verdict on a cluster."""

    health: str
    """`healthy`, `degraded`, `down`, or `unknown` if the client cannot log in, or gets too few voters' statuses."""
    ready: int
    replicas: int
    """The number of voters and read replicas."""
    faults: dict[str, str]
    """What is wrong with each faulty replica, by its name."""
    may_fail: int | None
    """How many more voters may fail, whichever they are, while the rest still serve. None if one replica was asked."""
    writable: list[str]
    """The voters at which a write succeeds, as far as the statuses prove it."""
    notes: dict[str, str]
    """By name: why a replica that was asked does not count."""
    unreached: list[str]
    """The voters that give the client no status, although a peer has links to them. They may well serve."""

    @classmethod
    def of(cls, found: Sequence[Status]) -> Health:
        """Judge a cluster by the answers of its replicas. A voter that has no entry counts as down."""
        counted = members(found)
        voters = _Voters(counted)
        notes = {each["name"]: _note(each, newest(found)) for each in found if each not in counted}
        unreached = [each["name"] for each in voters.found if _is_unreached(each, counted)]
        verdict = cls._judge(counted, voters.found, voters.writable(), voters.may_fail(), notes)
        is_open = verdict.health == "down" and len(unreached) >= voters.election
        return verdict._replace(health="unknown" if is_open else verdict.health, unreached=unreached)

    @classmethod
    def at(cls, status: Status) -> Health:
        """Judge one replica and its links."""
        return cls._judge([status], [status], [], None, {})

    @classmethod
    def _judge(
        cls, found: list[Status], needed: list[Status], writable: list[str], may_fail: int | None, notes: dict[str, str]
    ) -> Health:
        """Return the verdict on `found`. It is `down` only if none of the `needed` replicas serves."""
        faults = {each["name"]: " ".join(text.split()) for each in found if (text := ". ".join(_faults(each, found)))}
        if writable or not all(map(why_not_ready, needed)):
            health = "degraded" if faults else "healthy"
        else:
            health = "unknown" if any("denied" in each or is_too_old(each) for each in needed) else "down"
        ready = sum(not why_not_ready(each) for each in found)
        return cls(health, ready, len(found), faults, may_fail, writable, notes, [])

    @property
    def summary(self) -> str:
        """The verdict for people, without the faults."""
        text = f"{self.health}: {self.ready} of {self.replicas} ready"
        if self.unreached and not self.writable and self.health != "down":
            return f"{text}, and whether writes succeed is unknown without an answer of {' '.join(self.unreached)}"
        if self.health == "unknown":
            has_old = any(TOO_OLD in fault for fault in self.faults.values())
            return "unknown: the replicas run an older release" if has_old else "unknown: cannot log in"
        if self.health == "down" or self.may_fail is None:
            return text
        if self.faults and not self.writable:
            return f"{text}, but writes may fail"
        return f"{text}, {self.may_fail or 'no'} {'voters' if self.may_fail > 1 else 'voter'} may fail"


def is_too_old(status: Status) -> bool:
    """True if a replica's release is too old for its status to be judged. It may well serve."""
    return status.get("error") == TOO_OLD


def why_needed(found: Sequence[Status], names: Collection[str]) -> str:
    """Return why the cluster might not serve reads and writes without these replicas, or an empty text."""
    voters = _Voters(members(found), without=names)
    if not voters.quorums():
        if old := next(filter(is_too_old, voters.found), None):
            return f"{old['name']}: {TOO_OLD}"
        if denied := [each["name"] for each in voters.found if "denied" in each]:
            return (
                f"this command cannot log in at {' '.join(denied)}, so it cannot tell whether enough voters are ready"
            )
        left = f"only {' '.join(voters.lasting)}" if voters.lasting else "none"
        what = "a new leader" if voters.has_leader else "a commit"
        if len(voters.lasting) < voters.election:
            return f"{what} needs {voters.election} of the {voters.n} voters, and {left} would be ready to take writes"
        return f"{what} needs {voters.election} linked voters, and links between {' '.join(voters.lasting)} are down"
    if all(voters.healthy[name].get("sends_calls_on") for name in voters.lasting):
        return f"{' '.join(voters.lasting)} only send their calls on: no other voter runs the release in force"
    if full := [each["name"] for each in voters.found if _is_full(each, "memory")]:
        return f"the memory of {' '.join(full)} is full, so all replicas refuse writes"
    if failed := [each["name"] for each in voters.found if each.get("directory_failure")]:
        return f"the data directory of {' '.join(failed)} is gone or cannot be written, so a restart is not safe"
    return ""


def newest(found: Sequence[Status]) -> Status:
    """Return the status that knows the voters best: from the latest epoch, and from a voter if possible."""

    def rank(each: Status) -> tuple[bool, bool, int, bool]:
        return "error" not in each, bool(each.get("cluster_id")), each.get("epoch", -1), _role(each) == "voter"

    return max(found, key=rank)


def members(found: Sequence[Status]) -> list[Status]:
    """Return the statuses of the voters and the read replicas, with an error for each voter that `found` lacks."""
    voters = [name for name, _ in newest(found).get("voters", ())]
    if not voters:
        return list(found)
    kept = [each for each in found if each["name"] in voters or _is_read_replica(each)]
    asked = {each["name"] for each in kept}
    return kept + [{"name": name, "error": "no address of it is known"} for name in voters if name not in asked]


def why_not_ready(status: Status) -> str:
    """Return why a replica is not ready, or an empty text."""
    if "error" in status:
        return str(status["error"])
    return str(status.get("not_ready_reason", "" if status.get("quorum", True) else NO_QUORUM))


def defects(status: Status) -> Iterator[str]:
    """Yield what is wrong with the state, settings, ports or certificates of a replica, although it may be ready."""
    if damage := status.get("damage"):
        yield f"its data is damaged, and it may not start again: {damage}"
    if failure := status.get("directory_failure"):
        yield failure
    if risk := status.get("unsafe_disk"):
        yield risk
    if failure := status.get("scrub", {}).get("failure"):
        yield f"its scrub cannot check the disk, so damage stays unnoticed: {failure}"
    if status.get("reload_failed"):
        yield (
            "its last reload failed, so the old users and settings apply, and it may not start again: run `epaxos "
            f"config check FILE --as {status['name']}` on its machine, correct the file, and reload"
        )
    elif status.get("reload_needed"):
        yield (
            "it has not loaded its file, which has other users or passwords than those in use, or is invalid: check it "
            "with `epaxos config check`, and send SIGHUP (`kill -HUP`, or `systemctl reload`)"
        )
    checkpoints = status.get("checkpoints", {})
    if others := checkpoints.get("differs_from"):
        yield f"its state differs from that of {' '.join(others)}: see the event `states_differ` in its log"
    if failure := checkpoints.get("snapshot_failure"):
        yield f"its last snapshot failed, so its log grows: {failure}"
    for peer, settings in status.get("settings_differ", {}).items():
        yield f"its settings differ from those of {peer}: {', '.join(settings)}"
    yield from status.get("code_defects", ())
    if why_open := status.get("open_ports"):
        yield why_open
    tls = status.get("tls") or {}
    if tls.get("has_expired"):
        yield "its certificate or a CA has expired, so new connections fail: renew it"
    if error := tls.get("reload_error"):
        yield f"it cannot load its new certificates, and would not start again: {error}"


def low_disks(found: Sequence[Status]) -> dict[str, str]:
    """Return, by name, a warning for each replica whose disk is low or full. It says what helps."""
    warnings = {}
    for each in found:
        if each.get("disk", {}).get("shortage"):
            state = "its disk is full" if _is_full(each, "disk") else "its disk is low on space"
            warnings[each["name"]] = f"{state}. {each['disk'].get('advice', 'Enlarge it')}"
    return warnings


def many_sessions(found: Sequence[Status]) -> str:
    """Return a warning if the table of sessions is nearly full, or an empty text.

    It is not a fault: the cluster still serves, and scripts that wait for a healthy cluster must go on.
    """
    for status in found:
        limit = status.get("limits", {}).get("sessions")
        if limit and 100 * status["sessions"] >= SESSIONS_PERCENT * limit:
            return (
                f"{status['sessions']} of {limit} sessions are open, and at the limit new ones are refused. Idle "
                "sessions expire only while replicas run: keep a majority running for twice limits.session_idle_ms, "
                "or raise limits.sessions"
            )
    return ""


def short_history(status: Status) -> str:
    """Return why the replica of a plain log retains less than its limit promises, or an empty text."""
    return str((status.get("history") or {}).get("warning", ""))


def _lacks_entries_of_a_peer(status: Status, found: Sequence[Status]) -> bool:
    """True if a fault has cut this replica's history, and a new disk would get more of it from a peer.

    Entries that no replica has any more must not fail `health` for ever. Nor must a rolling raise of
    `limits.log_bytes`.
    """
    if not short_history(status) or status["history"]["cause"] == "retention":
        return False
    firsts = [each["history"]["first"] for each in found if each.get("history") and _role(each) == "voter"]
    return any(first < status["history"]["first"] for first in firsts)


def broken_links(status: Status, found: Sequence[Status]) -> Iterator[str]:
    """Yield the links of a voter or read replica that are down. A voter that `found` shows as absent is left out."""
    if _role(status) != "voter" and not _is_read_replica(status):
        return  # a learner may have the name of the dead voter that it is to replace
    if why_not_ready(status).startswith(BOOTSTRAPPING):
        return  # it has no links on purpose, and `why_not_ready` names the missing voters
    answers = {each["name"]: each for each in found}
    absent = [name for name, each in answers.items() if "error" in each or _role(each) != "voter"]
    links = {name: link for name, link in status.get("peers", {}).items() if name not in absent}
    if unreached := [name for name, link in links.items() if not link.get("outbound", link["up"])]:
        yield f"it cannot connect to {' '.join(unreached)}"
    # A peer that was asked reports its own end of a link. But it lists only voters, so never a read replica.
    untold = [name for name in links if status["name"] not in answers.get(name, {}).get("peers", ())]
    if unheard := [name for name in untold if name not in unreached and not links[name]["up"]]:
        yield f"{' '.join(unheard)} cannot connect to it"


def agree_on_links(found: Sequence[Status]) -> bool:
    """True unless a link is up at one end and down at the other, as when it changes between the two answers."""
    return all(
        _is_up(one, other["name"]) == _is_up(other, one["name"])
        for one, other in combinations(found, 2)
        if other["name"] in one.get("peers", ()) and one["name"] in other.get("peers", ())
    )


def disputed_clock(status: Status, found: Sequence[Status]) -> str:
    """Return how a voter's clock differs from those of a minority of the voters, or an empty text.

    Say that A and B start after a power cut, and A's clock resumes two hours late. Neither can tell which clock is
    right. If they go by A's, a key with a TTL of an hour expires as soon as C starts.
    """
    known = [each for each in found if _role(each) == "voter" and each.get("clock_ahead_us") is not None]
    agreeing = [each["name"] for each in known if abs(each["clock_ahead_us"]) < CLOCK_OFF_US]
    is_off = status in known and status["name"] not in agreeing
    if not is_off or not 0 < len(agreeing) < quorums(_Voters(found).n).majority:
        return ""
    ahead_s = status["clock_ahead_us"] / 1e6
    return (
        f"its clock is {abs(ahead_s):.1f} s {'ahead of' if ahead_s > 0 else 'behind'} the clock of {agreeing[0]}, and "
        "no majority shows which is right, so keys and locks may expire early: check NTP or chrony at both"
    )


def lease_troubles(status: Status, found: Sequence[Status]) -> Iterator[str]:
    """Yield why a leaseholder must read by quorum. Waiting for a first lease does not count."""
    own = status.get("local_reads") or {}
    state, obstacle, cause = own.get("state"), own.get("obstacle"), revocation(status, found)
    outlook = f", and {obstacle}" if obstacle else ". It reads locally again within about a minute of being well"
    if cause:
        yield f"its read lease is revoked, because {_LEASE_CAUSES.get(cause, cause)}{outlook}"
    elif state in _LEASE_CAUSES:
        yield f"it has given up its read lease, because {_LEASE_CAUSES[state]}{outlook}"
    elif state == "expired" and obstacle:
        yield f"it has no read lease, because {obstacle}"


def revocation(status: Status, found: Sequence[Status]) -> str:
    """Return why a leaseholder is revoked. Any replica of the newest epoch may know that before the holder does."""
    epoch = newest(found).get("epoch")
    tables = (each.get("local_reads") for each in found if each.get("epoch") == epoch)
    return next((str(cause) for table in tables if table and (cause := table["revoked"].get(status["name"]))), "")


def _faults(status: Status, found: Sequence[Status]) -> Iterator[str]:
    name, why = status["name"], why_not_ready(status)
    if why:
        yield why
    if "error" in status:
        if _is_unreached(status, found) and status.keys() & {"denied", "running"}:
            yield "Its peers have links to it, so it is running"
        elif _is_unreached(status, found):
            yield (
                "Its peers have links to it, so it has only just frozen, or its client address is wrong or cannot be "
                "reached from this host"
            )
        return
    if (known := newest(found)).get("cluster_id") != status.get("cluster_id") and status.get("cluster_id"):
        yield f"its cluster id is {status['cluster_id']}, and that of {known['name']} is {known.get('cluster_id')}"
    if status.get("read_replica") and _role(status) == "voter":
        yield f"the file declares it a read replica, but it votes until `epaxos members remove {name}`"
    for space in ("disk", "memory"):
        if _is_full(status, space):
            yield f"it takes no writes: its {space} is full"
    yield from broken_links(status, found)
    yield from lease_troubles(status, found)
    yield from defects(status)
    if dispute := disputed_clock(status, found):
        yield dispute
    if _lacks_entries_of_a_peer(status, found):
        yield short_history(status)
    if status.get("damage") and (others := _quorum_without(status, found)):
        yield (
            f"If commands wait, pause {name} with `kill -STOP`: it may hold up the others, and {' '.join(others)} can "
            "serve without it. Resume it with `kill -CONT` once they do. It keeps its memory"
        )


def _quorum_without(status: Status, found: Sequence[Status]) -> Sequence[str]:
    """Return linked voters that form a quorum without this damaged voter, or an empty tuple.

    They need not be ready: while a damaged replica wins the elections, they may know no leader. They must be undamaged,
    unless this voter leads: its followers wait at its damaged entries, which another leader may have.
    """
    voters = _Voters(found)
    if status not in voters.found:
        return ()
    leads = voters.has_leader and voters.leader(status) == status["name"]
    running = [each for each in voters.found if "error" not in each and each != status]
    others = {each["name"]: each for each in running if leads or not each.get("damage")}
    sets = combinations(others, voters.election)
    return next((each for each in sets if all(_is_up(others[a], b) for a, b in permutations(each, 2))), ())


def _note(status: Status, known: Status) -> str:
    """Return why a replica does not count. `known` is the status that knows the voters best."""
    if RESTORING in why_not_ready(known):
        return f"it must run for the restore ({status['error']})" if "error" in status else "it waits for the restore"
    if "error" in status and not status.keys() & _ANSWERED:
        return "it is no voter, and does not answer: delete its table from the file, or set `read_replica = true` there"
    return why_not_ready(status) or "it has not learned that it is no voter"


def _role(status: Status) -> str:
    return str(status.get("role", "voter"))


def _is_read_replica(status: Status) -> bool:
    return bool(status.get("read_replica")) or _role(status) == "read replica"


def _is_full(status: Status, space: str) -> bool:
    return bool(status.get(space, {}).get("shortage") == Pressure.FULL)


def _is_up(status: Status, peer: str) -> bool:
    return bool(status.get("peers", {}).get(peer, {}).get("up"))


def _is_unreached(status: Status, found: Sequence[Status]) -> bool:
    """True if a replica gives the client no status, although one of its peers has links to it.

    A refused password or a full client port says nothing about its vote. Any other error that the replica itself gave
    says that it is not ready. A learner may answer in place of a running voter whose host name it has taken over.
    """
    if _role(status) == "learner":
        return any(_is_up(each, status["name"]) for each in found if each.get("epoch") == status.get("epoch"))
    is_unknown = "error" in status and ("running" not in status or status["error"] == PORT_FULL)
    return is_unknown and any(_is_up(each, status["name"]) for each in found if "error" not in each)


class _Voters:
    """The voters of the latest epoch, their links, and the quorums that they can form."""

    def __init__(self, found: Sequence[Status], without: Collection[str] = ()) -> None:
        known = newest(found)
        self._lanes = [name for name, _ in known.get("voters", ())]
        self._lanes = self._lanes or [each["name"] for each in found if not _is_read_replica(each)]
        self._known = known
        detail = known.get("detail", {})
        self.n = len(self._lanes)
        self.has_leader = "leader" in detail
        self.election: int = detail.get("election_quorum", quorums(max(1, self.n)).majority)
        """The number of voters that a new leader needs. Without a leader, a commit and a recovery need as many."""
        self._commit: int = detail.get("commit_quorum", self.election)
        self.found = [each for each in found if each["name"] in self._lanes and each["name"] not in without]
        self.healthy = {each["name"]: each for each in self.found if self._is_healthy(each)}
        """The statuses of the voters that can be relied on for a vote, by name."""
        self.lasting = [name for name, status in self.healthy.items() if not status.get("damage")]
        """The names of the healthy voters without damage. A damaged voter may stop at its record, or not start
        again."""
        self._linked = {
            name: {name, *(peer for peer, other in self.healthy.items() if _is_up(own, peer) and _is_up(other, name))}
            for name, own in self.healthy.items()
        }
        """Name -> the healthy voters to which it has a link in both directions, and itself."""

    def _is_healthy(self, status: Status) -> bool:
        """True if a voter could count for a quorum. Missing links are ignored here, and judged separately."""
        why = why_not_ready(status)
        return (
            (not why or why.startswith((NO_QUORUM, NO_MAJORITY)))
            and "error" not in status
            and _role(status) == "voter"
            and all(status[key] == self._known.get(key) for key in ("cluster_id", "epoch") if key in status)
            and not (_is_full(status, "disk") or _is_full(status, "memory"))
        )

    def quorums(self) -> list[set[str]]:
        """Return the smallest sets of voters that serve when all others have failed.

        Without a leader, one voter needs links to the rest of the set. With a leader all need links to each other,
        since their logs decide which of them can be elected.
        """
        enough = all if self.has_leader else any
        sets = map(set, combinations(self.lasting, self.election))
        return [each for each in sets if enough(each <= self._linked[name] for name in each)]

    def may_fail(self) -> int:
        """Return the highest number of voters whose failure leaves a quorum, whichever they are."""
        found = self.quorums()
        for count in range(len(self.lasting) - self.election, 0, -1):
            if all(any(each.isdisjoint(lost) for each in found) for lost in combinations(self.lasting, count)):
                return count
        return 0

    def writable(self) -> list[str]:
        """Return the voters at which a write succeeds now."""
        full = [each["name"] for each in self.found if _is_full(each, "memory")]
        return [
            name
            for name, status in self.healthy.items()
            if len(self._linked.get(leader := self.leader(status), ())) >= self._commit
            and leader in self._linked[name]
            and self.leader(self.healthy[leader]) == leader
            and not any(_is_up(status, peer) for peer in full)
        ]

    def leader(self, status: Status) -> str:
        """Return the voter that commits this voter's commands: its leader, or itself. Empty if it knows no leader."""
        if not self.has_leader:
            return str(status["name"])
        lane = status["detail"].get("leader")
        return "" if lane is None or lane >= self.n else self._lanes[lane]


def lease_state(status: Status, found: Sequence[Status]) -> str:
    """Return a replica's part in local reads, with the cause if it is revoked. Empty if the cluster has no table."""
    if cause := revocation(status, found):
        return f"revoked: {cause}"
    return str((status.get("local_reads") or {}).get("state", "")).replace("_", " ")


def local_share(status: Status) -> float | None:
    """Return the share of its reads of leased keys that a replica has answered locally, or None without any."""
    leases = status.get("local_reads")
    return leases["local_reads"] / leases["held_reads"] if leases and leases["held_reads"] else None
