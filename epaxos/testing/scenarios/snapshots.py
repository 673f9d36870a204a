"""The commands of scenario files that damage records, and discard and show snapshots. `commands.py` lists them."""

from collections.abc import Iterator
from dataclasses import replace

from epaxos.engine.snapshot.snapshots import part_key
from epaxos.engine.submission import Scrubbed
from epaxos.errors import ConfigError
from epaxos.ids import ReplicaId
from epaxos.messages import Part
from epaxos.storage.records import END_OF_KEYS
from epaxos.testing.byhand import LETTERS
from epaxos.testing.corruption import Flaw, id_of
from epaxos.testing.scenarios.arguments import ScenarioError, Words, number, under_way
from epaxos.testing.scenarios.narrator import Narrator


def damage(narrator: Narrator, words: Words) -> Iterator[str]:
    """Change the state of one replica."""
    narrator.cluster.damage(words.up(), words.command())
    return iter(())


def corrupt(narrator: Narrator, words: Words) -> Iterator[str]:
    """Damage stored records of one replica, or repair them."""
    i, is_undone = words.replica(), words.flag("undo")
    try:
        flaw = Flaw(words.options.get("flaw", "value"))
    except ValueError:
        raise ScenarioError(f"flaw= takes one of {', '.join(each.value for each in Flaw)}") from None
    for key in _records(narrator, words, i):
        narrator.cluster.corrupt(i, key, None if is_undone else flaw)
    return iter(())


def _records(narrator: Narrator, words: Words, i: ReplicaId) -> list[bytes]:
    """Return the keys that `key=` names, the first part of the snapshot that `snapshot=` names, or those of an id."""
    if "key" in words.options:
        try:
            return [bytes.fromhex(words.options["key"])]
        except ValueError:
            raise ScenarioError("key= takes the key of a record in hexadecimal digits") from None
    cluster = narrator.cluster
    stored = [key for key, _ in cluster.sites[i].disk.scan(b"", END_OF_KEYS)]
    if "snapshot" in words.options:
        first = part_key(number("snapshot", words.options["snapshot"], 1, 1 << 30), 0)
        keys = [key for key in stored if key == first]
    else:
        id_ = words.id()
        keys = [key for key in stored if id_of(key, lambda epoch: cluster.configurations[epoch].protocol) == id_]
    if not keys:
        raise ScenarioError(f"{LETTERS[i]} stores no such record")
    return keys


def find(narrator: Narrator, words: Words) -> Iterator[str]:
    """Tell a replica of one damaged record, or of all."""
    i = words.up()
    keys = _records(narrator, words, i) if words.options else sorted(narrator.cluster.flaws[i])
    yield from narrator.event(lambda: narrator.cluster.find(i, *keys))


def end_scrub(narrator: Narrator, words: Words) -> Iterator[str]:
    """Tell a replica that a scrub has ended."""
    i, has_failed = words.up(), words.flag("failed")
    yield from narrator.event(lambda: narrator.cluster.turn(i, Scrubbed(is_whole=not has_failed)))


def garble(narrator: Narrator, words: Words) -> Iterator[str]:
    """Flip the last bit of parts in flight."""
    flights = under_way(narrator, words)
    for flight in flights:
        part = flight.message
        if not isinstance(part, Part):
            raise ScenarioError("only a Part can be garbled")
        flight.message = replace(part, data=part.data[:-1] + bytes([part.data[-1] ^ 1]))
    return narrator.messages(flights, "garbled: ")


def reset(narrator: Narrator, words: Words) -> Iterator[str]:
    """Discard the state of a replica that is down, or give it back. Yield the reason if that is refused."""
    i = words.down()
    try:
        narrator.cluster.reset_state(i, undo=words.flag("undo"))
    except ConfigError as error:
        return iter([f"{LETTERS[i]}  is refused: {error}"])
    return iter(())


def show(narrator: Narrator, words: Words) -> Iterator[str]:
    """Yield a line for each running replica. Each fetched snapshot begins an incarnation."""
    for i, site in enumerate(narrator.cluster.sites):
        if site.up:
            checkpoints, repair = site.engine.checkpoints, site.engine.repair
            held = " ".join(str(manifest.number) for manifest in checkpoints.snapshots.manifests)
            yield (
                f"{LETTERS[i]}  checkpoint={checkpoints.number} snapshots={{{held}}}"
                f" compacted={checkpoints.retention.compacted} incarnation={site.incarnation}"
                f"{' fetching' * checkpoints.needs_snapshot}{' damaged' * bool(repair.pending or repair.incurable)}"
            )
