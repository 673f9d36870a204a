"""The commands of scenario files.

A command acts on a `Narrator` and returns its output as lines. Raises ScenarioError for wrong words, with what is
allowed.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from epaxos.command import MAX_ENTRIES, READ, Command
from epaxos.engine.batching.memory.pressure import MemoryFull
from epaxos.engine.epochs.position import PACKED_CHECKPOINT, pack_switch
from epaxos.engine.sessions.stamps import Ended, Stamp, pack_end, pack_open, stamped
from epaxos.engine.submission import NO_CLIENT, Backlog, Clock, Limits, Pong
from epaxos.errors import Rejected
from epaxos.ids import PeerId, ReplicaId
from epaxos.packing import pack_commands
from epaxos.protocols.interface import Heard, PeerDown, PeerUp, Protocol, Rtt, Timer
from epaxos.protocols.registry import installed
from epaxos.quorums import MAX_REPLICAS
from epaxos.testing.byhand import FOREVER_US, LETTERS, RETRY_US, SECRET, InFlightMessage
from epaxos.testing.events import DiskSpace
from epaxos.testing.scenarios import agreement, epochs, scheduling, snapshots
from epaxos.testing.scenarios.arguments import (
    ScenarioError,
    Usage,
    Verb,
    Words,
    duration_us,
    fitting,
    number,
    packed_of,
    under_way,
)
from epaxos.testing.scenarios.narrator import NOTHING, Narrator

# ---------------------------------------------------------------------------------------------------------- commands


def _option(words: Words, key: str, low: int, high: int, default: int) -> int:
    """Return the number of an option, or its default."""
    return number(key, words.options[key], low, high) if key in words.options else default


def _submit(narrator: Narrator, words: Words) -> Iterator[str]:
    site, name = words.up(), words.name()
    connection_id = _option(words, "stream", 0, 1 << 32, len(narrator.submissions) + 1)
    timeout_us = duration_us(words.options["timeout"]) if "timeout" in words.options else FOREVER_US
    packed = (
        packed_of(words.options["run"])
        if "run" in words.options
        else pack_commands(SECRET, [_command(narrator, words)])
    )
    yield from _handed_in(
        narrator,
        site,
        name,
        lambda: narrator.submit(site, name, packed, connection_id=connection_id, timeout_us=timeout_us),
    )


def _command(narrator: Narrator, words: Words) -> Command:
    command = words.command()
    return _of_session(narrator, words, command) if "session" in words.options else command


def _stale(narrator: Narrator, words: Words) -> Iterator[str]:
    site, name, command = words.up(), words.name(), words.command()
    if not all(entry.flags & READ for entry in command):
        raise ScenarioError("a stale read only reads")
    connection_id, packed = (
        _option(words, "stream", 0, 1 << 32, len(narrator.submissions) + 1),
        pack_commands(SECRET, [command]),
    )
    yield from _handed_in(
        narrator, site, name, lambda: narrator.read_here(site, name, packed, connection_id=connection_id)
    )


def _cancel(narrator: Narrator, words: Words) -> Iterator[str]:
    site, name = words.up(), words.take("the name of a command")
    submission = narrator.submissions.get(name)
    if submission is None or submission.site != site:
        known = ", ".join(each.name for each in narrator.submissions.values() if each.site == site)
        raise ScenarioError(f"no command {name!r} was handed in at {LETTERS[site]}; there are: {known or 'none'}")
    only = number("only", words.options["only"], 0, MAX_ENTRIES) if "only" in words.options else None
    yield from narrator.event(lambda: narrator.cluster.cancel(site, submission.waiter, only))


def _handed_in(narrator: Narrator, site: ReplicaId, name: str, act: Callable[[], None]) -> list[str]:
    return narrator.event(act) or [f"{LETTERS[site]}  {name} waits for its turn"]


def _of_session(narrator: Narrator, words: Words, command: Command) -> Command:
    session, fifo = words.session(words.options["session"])
    number = _option(words, "number", 1, 1 << 32, 1)
    low_watermark = _option(words, "floor", 0, number - 1, number - 1)
    try:
        return stamped(command, Stamp(session, number, low_watermark, fifo))
    except Rejected as error:
        raise ScenarioError(str(error)) from None


def _open(narrator: Narrator, words: Words) -> Iterator[str]:
    site, name, fifo = words.up(), words.name(), words.flag("fifo")
    session = narrator.cluster.sites[site].engine.new_session()
    narrator.sessions[name] = session, fifo
    packed, connection_id = pack_open(SECRET, session, fifo=fifo), len(narrator.submissions) + 1
    yield from _handed_in(
        narrator, site, name, lambda: narrator.submit(site, name, packed, connection_id=connection_id)
    )


def _end(narrator: Narrator, words: Words) -> Iterator[str]:
    site, name = words.up(), words.name()
    session, _ = words.session(words.take("a session"))
    packed, connection_id = pack_end([Ended(session, None)]), len(narrator.submissions) + 1
    yield from _handed_in(
        narrator, site, name, lambda: narrator.submit(site, name, packed, connection_id=connection_id)
    )


def _checkpoint(narrator: Narrator, words: Words) -> Iterator[str]:
    site, name = words.up(), words.name()
    connection_id = len(narrator.submissions) + 1
    yield from _handed_in(
        narrator, site, name, lambda: narrator.submit(site, name, PACKED_CHECKPOINT, connection_id=connection_id)
    )


def _checkpoint_due(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.up()
    yield from narrator.event(
        lambda: narrator.cluster.submit_packed(site, PACKED_CHECKPOINT, NO_CLIENT, connection_id=0)
    )


def _switch(narrator: Narrator, words: Words) -> Iterator[str]:
    site, name = words.up(), words.name()
    packed = pack_switch(number("the version", words.take("a version"), 2, 1_000))
    connection_id = len(narrator.submissions) + 1
    yield from _handed_in(
        narrator, site, name, lambda: narrator.submit(site, name, packed, connection_id=connection_id)
    )


def _deliver(narrator: Narrator, words: Words) -> Iterator[str]:
    once, perhaps = words.flag("once"), words.flag("if-any")
    found = (fitting if perhaps else under_way)(narrator, words, once=once)
    for flight in found:
        yield from _arrives(narrator, flight)
    if not found:
        yield "no such message is under way"


def _arrives(narrator: Narrator, flight: InFlightMessage) -> Iterator[str]:
    """Deliver a message. Nothing happens if its target is down."""
    if flight not in narrator.cluster.flights:
        return
    if not narrator.cluster.sites[flight.target].up:
        yield f"{LETTERS[flight.target]}  is down: the message is lost"
    yield from narrator.event(partial(narrator.cluster.deliver, flight))


def _there_and_back(narrator: Narrator, flight: InFlightMessage) -> Iterator[str]:
    """Deliver a message and the answers to it."""
    known = set(narrator.cluster.flights)
    yield from _arrives(narrator, flight)
    for answer in narrator.cluster.pick(source=flight.target, target=flight.source):
        if answer not in known:
            yield from _arrives(narrator, answer)


def _exchange(narrator: Narrator, words: Words) -> Iterator[str]:
    for flight in under_way(narrator, words):
        yield from _there_and_back(narrator, flight)


def _drop(narrator: Narrator, words: Words) -> Iterator[str]:
    once = words.flag("once")
    lost = fitting(narrator, words, once=once)
    for flight in lost:
        narrator.cluster.flights.remove(flight)
    return narrator.messages(lost, "lost: ")


def _dup(narrator: Narrator, words: Words) -> Iterator[str]:
    twice = [
        InFlightMessage(each.source, each.target, each.message, each.epoch)
        for each in under_way(narrator, words, once=True)
    ]
    narrator.cluster.flights += twice
    return narrator.messages(twice, "twice: ")


def _settle(narrator: Narrator, words: Words) -> Iterator[str]:
    yield from narrator.event(narrator.cluster.settle, brief=True)


def _heal(narrator: Narrator, words: Words) -> Iterator[str]:
    us = duration_us(words.take("a duration, such as 200ms"))
    yield from narrator.event(lambda: narrator.cluster.heal(us), brief=True)


def _wait(narrator: Narrator, words: Words) -> Iterator[str]:
    us = duration_us(words.take("a duration, such as 200ms"))
    yield from narrator.event(lambda: narrator.cluster.wait(us))


def _wake(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.up()
    timer = _timer(narrator, site, words.rest())
    yield from narrator.event(lambda: narrator.cluster.wake(site, timer))


def _timer(narrator: Narrator, site: ReplicaId, wanted: list[str]) -> Timer:
    timers = [timer for _, timer in narrator.cluster.sites[site].engine.timers()]
    fits = [timer for timer in timers if narrator.words.timer(timer).split()[: len(wanted)] == wanted]
    if not fits:
        raise ScenarioError(
            f"no such timer is set; there are: {', '.join(map(narrator.words.timer, timers)) or 'none'}"
        )
    return fits[0]


def _hold_turns(narrator: Narrator, words: Words) -> Iterator[str]:
    narrator.cluster.hold_turns.update(words.replicas())
    return iter(())


def _release_turns(narrator: Narrator, words: Words) -> Iterator[str]:
    for site in words.replicas():
        narrator.cluster.hold_turns.discard(site)
        if narrator.cluster.sites[site].up:
            yield from narrator.event(partial(narrator.cluster.take, site))


def _turn(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.up()
    after_us = duration_us(words.take("a duration")) if words.next_is_duration() else 0
    timers = [_timer(narrator, site, each) for each in words.timers()]
    yield from narrator.event(lambda: narrator.cluster.take(site, after_us, timers))


def _hold_disk(narrator: Narrator, words: Words) -> Iterator[str]:
    narrator.cluster.hold_disk.update(words.replicas())
    return iter(())


def _release_disk(narrator: Narrator, words: Words) -> Iterator[str]:
    for site in words.replicas():
        narrator.cluster.hold_disk.discard(site)
        yield from narrator.event(partial(narrator.cluster.sync, site))


def _sync(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.up()
    waiting = narrator.cluster.sites[site].disk.unsynced
    if not waiting:
        raise ScenarioError(f"the disk of {LETTERS[site]} has nothing to sync")
    write_batches = _option(words, "groups", 1, len(waiting), len(waiting))
    yield from narrator.event(lambda: narrator.cluster.sync(site, waiting[write_batches - 1]))


def _backlog(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.up()
    percent = number("backlog", words.take("a number of percent"), 0, 100)
    yield from narrator.event(lambda: narrator.cluster.turn(site, Backlog(percent)))


def _room(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.up()
    left = DiskSpace(site, number("room", words.take("a number of megabytes"), 0, 1 << 20))
    yield from narrator.event(lambda: narrator.cluster.turn(site, left.measured()))


def _memory(narrator: Narrator, words: Words) -> Iterator[str]:
    is_free, links = words.flag("free"), words.links()
    for site, peer in links:
        news = MemoryFull(PeerId(peer), "" if is_free else f"{LETTERS[peer]} is at its memory limit")
        yield from narrator.event(partial(narrator.cluster.turn, site, news))


def _crash(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.up()
    unsynced = len(narrator.cluster.sites[site].disk.unsynced)
    keep = _option(words, "keep", 0, unsynced, 0)
    yield f"{LETTERS[site]}  is down; of {unsynced} unsynced writes, {keep} had reached the disk"
    yield from narrator.event(lambda: narrator.cluster.crash(site, keep, lose=False))


def _restart(narrator: Narrator, words: Words) -> Iterator[str]:
    site, alone = words.down(), words.flag("alone")
    narrator.cluster.ignores_snapshot[site] = words.flag("ignore_snapshot")
    versions = narrator.cluster.snapshot_versions
    versions[site] = _option(words, "snapshot_version", 0, 1 << 30, versions[site])
    yield from narrator.event(lambda: narrator.cluster.restart(site, alone=alone))
    narrator.cluster.ignores_snapshot[site] = False


def _link_down(narrator: Narrator, words: Words) -> Iterator[str]:
    for site, peer in words.links():
        if narrator.cluster.sites[site].up:
            yield from narrator.event(partial(narrator.cluster.turn, site, PeerDown(peer=peer)))


def _link_up(narrator: Narrator, words: Words) -> Iterator[str]:
    for site, peer in words.links():
        if narrator.cluster.sites[site].up:
            yield from narrator.event(partial(narrator.cluster.turn, site, PeerUp(peer=peer)))


def _rtt(narrator: Narrator, words: Words) -> Iterator[str]:
    links, us = words.links(), duration_us(words.take("a duration, such as 200ms"))
    backlog_us = duration_us(words.options["backlog"]) if "backlog" in words.options else 0
    counts = [number(key, words.options.get(key, "0"), 0, 1 << 62) for key in ("sent", "queued")]
    times = number("times", words.options.get("times", "1"), 1, 1_000)
    if backlog_us and any(counts):
        raise ScenarioError("`backlog` takes the place of the meter's estimate, so it excludes `sent` and `queued`")
    for site, peer in links:
        pong = Rtt(peer=peer, rtt_us=us, backlog_us=backlog_us) if backlog_us else Pong(PeerId(peer), us, *counts)
        yield from narrator.event(partial(narrator.cluster.turn, site, *[pong] * times))


def _meter(narrator: Narrator, words: Words) -> Iterator[str]:
    for site, peer in words.links():
        link = narrator.cluster.sites[site].engine.peers.links.get(PeerId(peer))
        if link is None:
            raise ScenarioError(f"{LETTERS[site]} has measured no round trip to {LETTERS[peer]}")
        seen = link.reading(peer)
        times = f"distance {seen.distance_us / 1_000:g} ms, backlog {seen.backlog_us / 1_000:g} ms"
        yield f"{LETTERS[site]} -> {LETTERS[peer]}  {times}, {'queued' if seen.is_queued else 'steady'}"


def _hear(narrator: Narrator, words: Words) -> Iterator[str]:
    links, is_sending = words.links(), words.flag("sending")
    for site, peer in links:
        yield from narrator.event(partial(narrator.cluster.turn, site, Heard(peer=peer, is_sending=is_sending)))


def _clock(narrator: Narrator, words: Words) -> Iterator[str]:
    behind, links, us = words.flag("behind"), words.links(), duration_us(words.take("a duration, such as 200ms"))
    age_us = duration_us(words.options["age"]) if "age" in words.options else 0
    for site, peer in links:
        yield from narrator.event(
            partial(narrator.cluster.turn, site, Clock(PeerId(peer), -us if behind else us, age_us))
        )


def _name(narrator: Narrator, words: Words) -> Iterator[str]:
    id_ = words.id()
    name = words.name()
    narrator.words.give(name, id_)
    yield f"{name} is {LETTERS[id_.lane]}.{id_.slot}"


# -- views


def _state(narrator: Narrator, words: Words) -> Iterator[str]:
    about = words.rest()
    for i, site in enumerate(narrator.cluster.sites):
        rows = [row for row in narrator.rows(i) if not about or row.about in about]
        if not site.up:
            yield f"{LETTERS[i]}  is down"
        for row in rows:
            yield f"{LETTERS[i]}  {row.about}: {row.text}"
        if not rows and site.up:
            yield f"{LETTERS[i]}  {NOTHING}"


def _disk(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.replica()
    unsynced = len(narrator.cluster.sites[site].disk.unsynced)
    rows = narrator.stored(site)
    for row in rows:
        yield f"{LETTERS[site]}  {row.about}: {row.text}"
    if not rows:
        yield f"{LETTERS[site]}  {NOTHING}"
    if unsynced:
        yield f"{LETTERS[site]}  has {unsynced} unsynced writes"


def _flights(narrator: Narrator, words: Words) -> Iterator[str]:
    return narrator.messages(narrator.cluster.flights)


def _timers(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.up()
    for at_us, timer in narrator.cluster.sites[site].engine.timers():
        in_ms = (at_us - narrator.cluster.clock_us(site)) / 1_000
        yield f"{LETTERS[site]}  {narrator.words.timer(timer)} in {in_ms:g} ms"


def _log(narrator: Narrator, words: Words) -> Iterator[str]:
    site = words.up()
    for place, batch in enumerate(narrator.cluster.sites[site].sccs, start=1):
        for id_ in batch:
            yield f"{LETTERS[site]}  {place}. {narrator.id(id_)}: {narrator.payload_text(id_)}"


def _history(narrator: Narrator, words: Words) -> Iterator[str]:
    for each in narrator.submissions.values():
        answers = "; ".join(each.received()) or "no answer"
        yield f"{each.name} at {LETTERS[each.site]}: {each.text}: {answers}"


def _agreement(narrator: Narrator, words: Words) -> Iterator[str]:
    yield from agreement.report(narrator)


# ------------------------------------------------------------------------------------------------------------ the table

_MESSAGE_WORDS: Final = "FROM->TO [MESSAGE [WORD]...]"

VERBS: Final[dict[str, Verb]] = {
    "submit": Verb(
        Usage(
            "submit SITE NAME [stream=N] [timeout=TIME] [session=NAME [number=N] [floor=N]] COMMAND | run=HEX",
            "a client of SITE submits a command; its id is called NAME. In a session it has a number, and a floor up to"
            " which its client has all outcomes (by default one less). Several commands in one run are given as the"
            " bytes of the run",
            ("stream", "timeout", "session", "number", "floor", "run"),
        ),
        _submit,
    ),
    "open": Verb(
        Usage("open SITE NAME [fifo]", "a client of SITE opens a session; the session and its id are called NAME"),
        _open,
    ),
    "end": Verb(Usage("end SITE NAME SESSION", "a client of SITE ends a session, by a Barrier called NAME"), _end),
    "checkpoint": Verb(
        Usage("checkpoint SITE NAME", "SITE proposes a checkpoint called NAME: after it each replica takes a snapshot"),
        _checkpoint,
    ),
    "checkpoint-due": Verb(
        Usage("checkpoint-due SITE", "SITE proposes a checkpoint that no client waits for"), _checkpoint_due
    ),
    "switch": Verb(
        Usage(
            "switch SITE NAME N",
            "SITE proposes a switch to machine_version N, called NAME; `agreement` then shows each command's version",
        ),
        _switch,
    ),
    "stale": Verb(
        Usage(
            "stale SITE NAME [stream=N] COMMAND",
            "a client of SITE reads the state there, which may be old; the read is called NAME, and the answer says how"
            " old the state may be",
            ("stream",),
        ),
        _stale,
    ),
    "cancel": Verb(
        Usage(
            "cancel SITE NAME [only=N]",
            "the client of that command disconnects; `only` withdraws one command of a run, counted from 0",
            ("only",),
        ),
        _cancel,
    ),
    "deliver": Verb(
        Usage(
            f"deliver {_MESSAGE_WORDS} [once] [if-any]",
            "the matching messages in flight arrive, oldest first, but not the ones that result"
            " (`once`: only the oldest of each link); without `if-any` it is an error if there is none",
        ),
        _deliver,
    ),
    "exchange": Verb(
        Usage(f"exchange {_MESSAGE_WORDS}", "as deliver, and the answers to each arrive at once"), _exchange
    ),
    "drop": Verb(Usage(f"drop {_MESSAGE_WORDS} [once]", "the matching messages are lost"), _drop),
    "dup": Verb(
        Usage(f"dup {_MESSAGE_WORDS}", "the oldest matching message of each link is in flight a second time"), _dup
    ),
    "settle": Verb(
        Usage("settle", "every message arrives, and those that result, until none is in flight; with brief output"),
        _settle,
    ),
    "heal": Verb(
        Usage(
            "heal TIME", "settle and let time pass, again and again, until everything has converged; with brief output"
        ),
        _heal,
    ),
    "wait": Verb(Usage("wait TIME", "time passes everywhere, and no message arrives"), _wait),
    "wake": Verb(
        Usage("wake SITE [TIMER]", "the clock of SITE alone advances to that timer, or to the next one"), _wake
    ),
    "hold-turns": Verb(Usage("hold-turns SITES", "from now on inputs there are taken only by `turn`"), _hold_turns),
    "turn": Verb(
        Usage(
            "turn SITE [TIME] [TIMER[, TIMER]...]",
            "the clock of SITE alone advances by TIME and to those timers, and it takes all waiting inputs in one turn",
        ),
        _turn,
    ),
    "release-turns": Verb(
        Usage("release-turns SITES", "waiting inputs are taken, and later ones at once"), _release_turns
    ),
    "hold-disk": Verb(Usage("hold-disk SITES", "from now on their disks sync only by `sync`"), _hold_disk),
    "sync": Verb(
        Usage("sync SITE [groups=N]", "a held disk syncs all waiting writes, or the first N", ("groups",)), _sync
    ),
    "release-disk": Verb(Usage("release-disk SITES", "their disks sync now, and later by themselves"), _release_disk),
    "backlog": Verb(
        Usage(
            "backlog SITE PERCENT",
            "the disk of SITE reports how much waits for it, in percent of the backlog at which it fails",
        ),
        _backlog,
    ),
    "room": Verb(Usage("room SITE MEGABYTES", "the disk of SITE has that much free space"), _room),
    "memory": Verb(
        Usage("memory FROM->TO [free]", "FROM learns that TO is at its memory limit, or no longer"), _memory
    ),
    "damage": Verb(
        Usage("damage SITE COMMAND", "the state of SITE alone changes, as by that command"), snapshots.damage
    ),
    "spoil": Verb(
        Usage(
            "spoil SITE [ID] [snapshot=N] [key=HEX] [flaw=value|decay|key] [undo]",
            "the records of that id, snapshot or key fail their checksums, or no longer; reads meet a `decay` only "
            "after a restart",
            ("snapshot", "key", "flaw"),
        ),
        snapshots.corrupt,
    ),
    "find": Verb(
        Usage("find SITE [key=HEX]", "SITE learns of its damaged records, or of that one", ("key",)), snapshots.find
    ),
    "end-scrub": Verb(
        Usage("end-scrub SITE [failed]", "a scrub at SITE has read all records, or has failed"), snapshots.end_scrub
    ),
    "garble": Verb(
        Usage("garble FROM->TO Part [WORD]...", "a bit flips in these parts of a snapshot"), snapshots.garble
    ),
    "reset-state": Verb(
        Usage("reset-state SITE [undo]", "`epaxos reset-state` runs while SITE is down, perhaps with `--undo`"),
        snapshots.reset,
    ),
    "crash": Verb(
        Usage(
            "crash SITE [keep=N]",
            "SITE loses power; only the first N unsynced writes survive, or none; messages in flight"
            " to SITE may still reach its next incarnation",
            ("keep",),
        ),
        _crash,
    ),
    "restart": Verb(
        Usage(
            "restart SITE [alone] [ignore_snapshot] [snapshot_version=N]",
            "SITE starts again from its disk; its links come up, unless it is `alone`; the other words are as in the"
            " Python API",
            ("snapshot_version",),
        ),
        _restart,
    ),
    **epochs.VERBS,
    "link-down": Verb(Usage("link-down FROM->TO", "FROM loses its link to TO, and suspects it"), _link_down),
    "link-up": Verb(Usage("link-up FROM->TO", "the link of FROM to TO comes up"), _link_up),
    "rtt": Verb(
        Usage(
            "rtt FROM->TO TIME [times=N] [sent=N] [queued=N] [backlog=TIME]",
            "FROM measures this round trip to TO; its meter estimates the backlog from the bytes `sent` since the last "
            "ping and those `queued` in the outbox, unless `backlog` is given",
            ("times", "sent", "queued", "backlog"),
        ),
        _rtt,
    ),
    "meter": Verb(Usage("meter FROM->TO", "what the pings of FROM show of its link to TO"), _meter),
    "hear": Verb(Usage("hear FROM->TO [sending]", "FROM gets a ping of TO, or parts of a long message"), _hear),
    "clock": Verb(
        Usage(
            "clock FROM->TO TIME [behind] [age=TIME]",
            "FROM learns that the clock of TO is that far ahead of its own, or behind it; batches have a time once"
            " their replica knows the clocks of a majority; the reading may be as old as `age`",
            ("age",),
        ),
        _clock,
    ),
    **{words.split()[0]: Verb(Usage(words, about), packed) for words, about, packed in scheduling.VERBS},
    "name": Verb(Usage("name ID NAME", "give a name to an id that has none"), _name),
    "state": Verb(Usage("state [NAME]...", "the state of every replica, or the rows of these names"), _state),
    "disk": Verb(Usage("disk SITE", "the durable records of SITE"), _disk),
    "snapshots": Verb(Usage("snapshots", "the checkpoints and snapshots of every running replica"), snapshots.show),
    "flights": Verb(Usage("flights", "the messages in flight"), _flights),
    "timers": Verb(Usage("timers SITE", "the timers that are set there"), _timers),
    "log": Verb(Usage("log SITE", "the execution order at SITE, by strongly connected component"), _log),
    "history": Verb(Usage("history", "the commands of the clients and their outcomes"), _history),
    "agreement": Verb(
        Usage("agreement", "all decisions, orders and states, and whether the replicas agree"), _agreement
    ),
}
"""All commands except `cluster`, which comes first, and the actions that the protocol adds."""

CLUSTER: Final = Usage(
    "cluster N [protocol=NAME] [options=N,...] [spare=N] [retry=TIME] [preferred=SITE] [eager] [unlinked] [chance=N]"
    " [databases] [LIMIT=N]...",
    f"the first command of a file: 1 to {MAX_REPLICAS} replicas, called {LETTERS[0]}, {LETTERS[1]}, …; `preferred`"
    " is the replica that should lead, if the protocol has a leader; `eager` replicas recover at once; `unlinked` ones"
    " know of no link yet; with `chance` they draw as in the simulator with that seed; `spare` more replicas can"
    " `join`; `options` are the commit quorum of Paxos, or a 1 and the lanes of the fixed quorum of EPaxos."
    " With `databases`, machines commit before each snapshot."
    f" LIMIT is one of {', '.join(Limits().numbers())}",
    ("protocol", "options", "spare", "retry", "preferred", "chance", *Limits().numbers()),
)

_LIMITS: Final = {**Limits().numbers(), "batch_age_us": 0, "patience_us": 0}
"""The limits of a file that names none. Commands are proposed at once, not a millisecond later."""

SWITCHES: Final = ("eager", "unlinked", "databases")
"""The settings that are a word without a value."""

USUAL: Final[Mapping[str, Any]] = {
    "retry_us": RETRY_US,
    "preferred": None,
    **dict.fromkeys(SWITCHES, False),
    "chance": None,
    "options": b"",
    **_LIMITS,
}
"""The default settings of `ByHand` in a file."""

ACTION: Final = Usage(
    "ACTION SITE ID [quorum=SITES] [late=SITES]",
    "a step that the protocol would eventually take; with `quorum`, only these sites get its messages and answer,"
    " and SITE does not wait for others; messages to `late` stay in flight, and those to the rest are lost",
    ("quorum", "late"),
)


def begin(words: Sequence[str]) -> Narrator:
    """Return the cluster that the first command of a file describes."""
    if not words or words[0] != "cluster":
        raise ScenarioError(f"the first command makes the cluster: {CLUSTER.words}")
    options = dict(word.split("=", 1) for word in words[1:] if "=" in word)
    numbers = [word for word in words[1:] if "=" not in word and word not in SWITCHES]
    unknown = sorted(options.keys() - set(CLUSTER.options))
    if unknown or len(numbers) != 1 or not numbers[0].isdecimal() or not 1 <= int(numbers[0]) <= MAX_REPLICAS:
        raise ScenarioError(f"{CLUSTER.words}: {CLUSTER.about}")
    protocol = options.get("protocol", "epaxos")
    if protocol not in installed():
        raise ScenarioError(f"protocol={protocol} is unknown; there are {', '.join(installed())}")
    limits = {limit: _limit(limit, options[limit]) if limit in options else usual for limit, usual in _LIMITS.items()}
    settings: dict[str, Any] = {"n": int(numbers[0]), **{word: word in words for word in SWITCHES}, **limits}
    if "chance" in options:
        settings["chance"] = number("chance", options["chance"], 0, 1 << 62)
    if "options" in options:
        settings["options"] = bytes(number("options", each, 0, MAX_REPLICAS) for each in options["options"].split(","))
    if "spare" in options:
        settings["spare"] = number("spare", options["spare"], 0, MAX_REPLICAS)
    if "retry" in options:
        settings["retry_us"] = duration_us(options["retry"])
    if "preferred" in options:
        sites = LETTERS[: settings["n"]]
        if options["preferred"] not in sites:
            raise ScenarioError(f"preferred={options['preferred']} is not a replica; there are {', '.join(sites)}")
        settings["preferred"] = sites.index(options["preferred"])
    return Narrator(protocol=protocol, **settings)


def _limit(name: str, text: str) -> int:
    """Return the value of a limit. Only a time may be 0, and what is kept of the log."""
    low = 0 if name.endswith("_us") or name in ("log_bytes", "away_bytes", "hold_ms") else 1
    return number(name, text, low, 1 << 20 if name == "window" else 1 << 40)


def act(narrator: Narrator, words: Sequence[str]) -> list[str]:
    """Run one command and return its output."""
    verb, rest = words[0], words[1:]
    if verb in narrator.view.actions:
        return list(_act(narrator, verb, Words(narrator, rest, ACTION.options)))
    if verb not in VERBS:
        known = ", ".join((*VERBS, *narrator.view.actions))
        raise ScenarioError(f"{verb!r} is not a command; there are {known}")
    usage, carry_out = VERBS[verb]
    reader = Words(narrator, rest, usage.options)
    try:
        lines = list(carry_out(narrator, reader))
        reader.end()
    except ScenarioError as error:
        raise ScenarioError(f"{error} ({usage.words})") from None
    return lines


def _act(narrator: Narrator, verb: str, words: Words) -> Iterator[str]:
    action, cluster = narrator.view.actions[verb], narrator.cluster
    site, id_ = words.up(), words.id()
    words.end()
    known = set(cluster.flights)

    def begin(protocol: Protocol) -> None:
        try:
            action.begin(protocol, id_)
        except ValueError as error:
            raise ScenarioError(f"{verb} {narrator.words.id(id_)} at {LETTERS[site]}: {error}") from None

    yield from narrator.event(lambda: cluster.poke(site, begin))
    if "quorum" not in words.options:
        return
    late = words.replicas(words.options["late"]) if "late" in words.options else []
    quorum = words.replicas(words.options["quorum"])
    mine = [flight for flight in cluster.pick(source=site) if flight not in known]
    for flight in sorted(mine, key=lambda flight: flight.target):
        if flight.target in quorum:
            yield from _there_and_back(narrator, flight)
        elif flight.target not in late:
            cluster.flights.remove(flight)
    yield from narrator.event(lambda: cluster.poke(site, lambda protocol: action.time_out(protocol, id_)))
