"""Embedded replicas of each kind go from the last release to this one, one at a time."""

import shutil
from ast import literal_eval
from contextlib import ExitStack

import pytest

from epaxos.bench.harness.ports import free_ports
from epaxos.storage.identity import NEWEST_VERSION
from tests.compat.evaluating import Replica
from tests.compat.releases import RELEASES, ROOT
from tests.compat.ticket_replica import KINDS

pytestmark = pytest.mark.e2e

NAMES = ("CA", "VA", "IR")
LAST = RELEASES[-1]
CHECKPOINTS = "replica.status()['checkpoints']"


@pytest.mark.parametrize("kind", KINDS)
def test_no_acknowledged_command_is_lost_or_moved_on_the_way_up_back_and_up(kind, tmp_path, cluster_text):
    if not LAST.in_history:
        pytest.skip(f"the history here does not reach back to {LAST.version}: `git fetch --unshallow` gets it")
    released, answers = LAST.source, {}
    (tmp_path / "cluster.toml").write_text(cluster_text(3, ports=free_ports(6)) + "[limits]\ncheckpoint_bytes = 65536")

    def serve_and_compare():
        """Wait until each replica has answered more commands, and all have compared their states."""
        before = max(int(replica(f"{CHECKPOINTS}['executed']")) for replica in replicas.values())
        for replica in replicas.values():
            replica.until(f"len(answers) > {replica('len(answers)')} + 5")
            replica.until(f"{CHECKPOINTS}['kept_everywhere'] > {before}")

    def end_load(replica):
        answers.update(literal_eval(replica("has_ended.set() or load.join() or answers")))

    with ExitStack() as stack:
        replicas = {name: Replica(stack, tmp_path, name, released, "ticket_replica", kind) for name in NAMES}
        for replica in replicas.values():
            replica.until(f"replica.cluster_version == {LAST.schema}")
        for source in (ROOT, released, ROOT):
            for name in NAMES:
                serve_and_compare()
                end_load(replicas[name])
                replicas[name].stop()
                replicas[name] = Replica(stack, tmp_path, name, source, "ticket_replica", kind)
                assert replicas[name]("replica.cluster_version") == str(LAST.schema)
        replicas["CA"].until("replica.finish_upgrade() == ''")
        for replica in replicas.values():
            replica.until(f"replica.cluster_version == {NEWEST_VERSION}")
        serve_and_compare()
        for replica in replicas.values():
            end_load(replica)
        (state,) = {replica("listed()") for replica in replicas.values()}
    given = literal_eval(state)
    assert len(set(given)) == len(given) and all(given[number - 1] == ticket for ticket, number in answers.items())
    assert len(answers) > 100
    assert not any("states_differ" in (tmp_path / f"{name}.log").read_text() for name in NAMES)


def test_the_consumers_of_a_plain_log_go_on_and_its_old_entries_outlive_a_disk(tmp_path, cluster_text):
    if not LAST.in_history:
        pytest.skip(f"the history here does not reach back to {LAST.version}: `git fetch --unshallow` gets it")
    released, count = LAST.source, 0
    (tmp_path / "cluster.toml").write_text(cluster_text(3, ports=free_ports(6)) + "[limits]\ncheckpoint_bytes = 65536")

    def append(replica):
        nonlocal count
        replica(f"[replica.append(b'%d' % n + bytes(9000), key=b'k') for n in range({count}, {count + 10})]")
        count += 10

    def read(replica, first, arguments="''", field="position"):
        """Check that the entries from number `first` on come, and return a field of each."""
        entries = f"itertools.islice(replica.log({arguments}), {count - first})"
        found = literal_eval(replica(f"[(int(e.payload.strip(bytes(1))), e.{field}) for e in {entries}]"))
        assert [number for number, _ in found] == list(range(first, count))
        return [value for _, value in found]

    def converted(numbers):
        return f"replica.position_of({numbers}, cluster_id={cluster_id})"

    def start(name, source):
        replicas[name] = Replica(stack, tmp_path, name, source, "log_replica")

    with ExitStack() as stack:
        replicas = {}
        for name in NAMES:
            start(name, released)
        for replica in replicas.values():
            replica.until(f"replica.cluster_version == {LAST.schema}")
            append(replica)
        cluster_id = replicas["CA"]("replica.status()['cluster_id']")
        saved = {name: repr(read(each, 0)[9]) for name, each in replicas.items()}
        cursors = {name: read(each, 0, field="cursor")[9] for name, each in replicas.items()}
        offsets = read(replicas["CA"], 0, "key=b'k'", "offset")
        checkpoints = read(replicas["CA"], 0, field="checkpoint")
        assert checkpoints[-1] > 0
        for name in NAMES:
            replicas[name].stop()
            start(name, ROOT)
            append(replicas[name])
            for each, replica in replicas.items():
                read(replica, 10, saved[each])
            read(replicas[name], 10, converted(cursors[name]))
            read(replicas[name], checkpoints.index(checkpoints[-1]), converted(f"checkpoint={checkpoints[-1]}"))
            for key in (b"k", None):  # IR is the last to run the released code
                append(replicas["IR"])
                assert replicas[name](f"len(list(replica.log(key={key}, follow=False)))") == str(count)
        positions = read(replicas["CA"], 0, "key=b'k'")
        replicas["CA"].until("replica.finish_upgrade() == ''")
        for replica in replicas.values():
            replica.until(f"replica.cluster_version == {NEWEST_VERSION}")
        replicas["IR"].stop()
        shutil.rmtree(tmp_path / "IR")
        start("IR", ROOT)
        replicas["CA"]("replica.replace_member('IR')")
        for replica in replicas.values():
            assert read(replica, 0, "key=b'k'") == positions
            read(replica, 21, converted(f"{offsets[20]}, key=b'k'") + ", key=b'k'")


def test_follow_false_ends_at_a_read_replica_of_a_released_voter(tmp_path, cluster_text):
    if not LAST.in_history:
        pytest.skip(f"the history here does not reach back to {LAST.version}: `git fetch --unshallow` gets it")
    (tmp_path / "cluster.toml").write_text(cluster_text(2, ports=free_ports(4)) + "read_replica = true\n")
    with ExitStack() as stack:
        voter = Replica(stack, tmp_path, "CA", LAST.source, "log_replica")
        follower = Replica(stack, tmp_path, "VA", ROOT, "log_replica")
        follower.until(f"replica.cluster_version == {LAST.schema}")
        for count, key in enumerate(2 * (b"k", None), 1):
            voter("replica.append(b'entry', key=b'k')")
            assert follower(f"len(list(replica.log(key={key}, follow=False)))") == str(count)
