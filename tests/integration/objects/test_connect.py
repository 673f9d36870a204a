"""`connect` and backups, against a replicated object in a thread of this process."""

import asyncio
import enum
import inspect
import json
import logging
import os
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace

import cbor2
import pytest
import trio

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.node.embedding import object_port
from epaxos.node.embedding.object_port import ObjectPort
from epaxos.node.peers.links import MAX_STRANGERS
from epaxos.node.ports.open_files import OWN_FILES
from epaxos.objects import machine
from epaxos.objects.caller import Caller
from epaxos.objects.schema import schema_of
from epaxos.runtime import long_calls, system
from epaxos.testing import fixtures
from tests.conftest import WITHIN_S
from tests.support.certificates import secured

NAMES = "CA", "VA", "IR"
USERS = {"ops": 'role = "admin"', "web": 'role = "write"', "audit": 'role = "read"'}
USERS["part"] = 'role = "write"\nprefixes = ["a"]'


class Desk(epaxos.Replicated):
    def __init__(self) -> None:
        self.drawn: list[str] = []

    @epaxos.writes
    def draw(self, holder: str, copies: int = 1) -> int:
        if not holder:
            raise KeyError("no holder")
        self.drawn += [holder] * copies
        return len(self.drawn)

    @epaxos.reads
    def count(self) -> int:
        return len(self.drawn)

    def clear(self) -> None:
        self.drawn.clear()


def write_file(folder, tables=""):
    peer, client = free_ports(2)
    replica = f'[[replica]]\nname = "CA"\npeer = "127.0.0.1:{peer}"\nclient = "127.0.0.1:{client}"\n'
    (folder / "cluster.toml").write_text(f'cluster = "desk"\n{replica}{tables}')
    return folder / "cluster.toml"


def replica(file, **options):
    return epaxos.replicate(Desk, file, "CA", data=file.parent / "CA", log=logging.getLogger("desk"), **options)


@pytest.fixture
def file(tmp_path):
    with replica(file := write_file(tmp_path), clients=True):
        yield file


def test_workers_leave_files_for_the_peers(tmp_path, monkeypatch):
    monkeypatch.setattr(system, "allow_files", lambda wanted: 200)
    address = epaxos.Config.load(file := write_file(tmp_path)).replica("CA").client
    with replica(file, clients=True), socket.create_connection(address, WITHIN_S) as admin:
        admin.sendall(b"*2\r\n$6\r\nEPAXOS\r\n$6\r\nSTATUS\r\n")
        with admin.makefile("rb") as reply:
            status = json.loads(reply.read(int(reply.readline()[1:])))
    assert status["clients"]["max"] == 200 - OWN_FILES - MAX_STRANGERS


def test_calls_come_from_threads_asyncio_and_trio(file):
    async def awaited():
        async with epaxos.connect(Desk, file) as desk:
            return await desk.draw("ann"), await epaxos.stale(desk).count()

    with epaxos.connect(Desk, file, near="CA") as desk, ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(desk.draw, "abcdefghijklmnop")) == list(range(1, 17))
        with pytest.raises(KeyError, match="no holder"):
            desk.draw("")
        with pytest.raises(TypeError, match="holder is str, not int"):
            desk.draw(5)
        with pytest.raises(epaxos.Rejected, match="too_large"):
            desk.draw("x" * 20_000_000)
        with pytest.raises(AttributeError, match="a worker has no 'status'"):
            epaxos.replica_of(desk).status()
    assert [asyncio.run(awaited()), trio.run(awaited)] == [(17, 17), (18, 18)]
    with pytest.raises(epaxos.Rejected, match="outside of its `with`"):
        desk.count()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_handle_that_was_used_works_after_a_fork(file):
    with epaxos.connect(Desk, file) as desk:
        desk.draw("parent")
        if not (child := os.fork()):
            try:
                os._exit(desk.draw("child"))
            finally:
                os._exit(99)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 2
        assert desk.draw("parent") == 3


def test_a_call_waits_while_the_only_replica_restarts(tmp_path):
    with epaxos.connect(Desk, file := write_file(tmp_path)) as desk, ThreadPoolExecutor(1) as pool:
        with replica(file, clients=True):
            assert desk.draw("ann") == 1
        waiting = pool.submit(desk.draw, "bob")
        with replica(file, clients=True):
            assert waiting.result() == 2


def test_a_call_ends_at_its_timeout_while_the_replica_holds_it(file, monkeypatch):
    async def held(*_, **__):
        await trio.sleep_forever()

    with epaxos.connect(Desk, file, timeout_s=0.2) as desk, monkeypatch.context() as stuck:
        stuck.setattr(ObjectPort, "answer", held)
        with pytest.raises(epaxos.Rejected, match=r"no result within 0\.2 s"):  # without a session, it is never sent
            desk.draw("ann")
    with epaxos.connect(Desk, file, timeout_s=0.2) as desk, monkeypatch.context() as stuck:
        while True:
            with suppress(epaxos.Rejected, epaxos.Unknown):  # on a slow machine
                desk.draw("ann")
                break
        stuck.setattr(ObjectPort, "answer", held)
        with pytest.raises(epaxos.Unknown, match=r"no result within 0\.2 s"):
            desk.draw("ann")
        with pytest.raises(epaxos.Rejected, match=r"deadline: no result within 0\.2 s"):
            desk.count()


def test_a_read_that_loops_is_interrupted_and_a_write_is_not(tmp_path, monkeypatch, caplog):
    class Maze(epaxos.Replicated):
        @epaxos.reads
        def search(self) -> None:
            while True:
                with suppress(Exception):
                    time.sleep(0.01)

        @epaxos.writes
        def build(self) -> int:
            time.sleep(3 * long_calls.LOOK_S)
            return 1

    monkeypatch.setattr(machine, "READ_MAX_S", 0)
    monkeypatch.setattr(long_calls, "LOOK_S", 0.05)
    file, log = write_file(tmp_path), logging.getLogger("desk")
    running = epaxos.replicate(Maze, file, "CA", data=tmp_path / "CA", log=log, clients=True, timeout_s=0.05)
    with running, epaxos.connect(Maze, file) as maze:
        with pytest.raises(TimeoutError, match=r"Maze\.search was interrupted"):
            maze.search()
        assert maze.build() == 1
    assert "read_interrupted" in caplog.text


def test_the_fixture_fails_a_test_whose_read_changes_the_state_at_any_depth():
    class Index(epaxos.Replicated):
        def __init__(self) -> None:
            self.sites: dict[str, dict[str, list[str]]] = {"CA": {}}

        @epaxos.reads
        def find(self, name: str) -> list[str]:
            return self.sites["CA"].setdefault(name, [])

    fixture = inspect.unwrap(fixtures.serve_object)()
    with epaxos.connect(Index, next(fixture)(Index)) as index, pytest.raises(RuntimeError, match="changed the state"):
        index.find("ann")
    with pytest.raises(pytest.fail.Exception, match=r"Index\.find changed the state"):
        next(fixture)


def test_a_stale_read_does_not_wait_behind_the_write_of_another_thread(file, monkeypatch):
    arrived, released, write_once = threading.Event(), threading.Event(), Caller.write_once

    async def held(*arguments):
        arrived.set()
        await trio.to_thread.run_sync(released.wait, abandon_on_cancel=True)
        return await write_once(*arguments)

    monkeypatch.setattr(Caller, "write_once", held)
    with epaxos.connect(Desk, file, timeout_s=WITHIN_S) as desk, ThreadPoolExecutor(1) as pool:
        write = pool.submit(desk.draw, "ann")
        try:
            assert arrived.wait(WITHIN_S)
            assert epaxos.stale(desk).count() == 0
        finally:
            released.set()
        assert write.result() == 1


def test_the_replica_says_that_a_call_at_its_deadline_had_no_effect(tmp_path, monkeypatch):
    async def never_proposed(*_, **__):
        await trio.sleep(0.3)
        raise epaxos.Rejected("too_large", "the word of the engine")

    file = write_file(tmp_path, "[limits]\nrequest_timeout_ms = 300\n")
    monkeypatch.setattr(object_port, "_GRACE_S", object_port._GRACE_S * 60)  # a busy machine may oversleep
    with replica(file, clients=True), epaxos.connect(Desk, file, timeout_s=10) as desk:
        monkeypatch.setattr("epaxos.objects.caller.Caller.write_once", never_proposed)
        with pytest.raises(epaxos.Rejected, match="the word of the engine"):
            desk.draw("ann")


def test_a_client_reaches_only_what_the_class_of_the_replica_accepts(file):
    @dataclass
    class Wish:
        text: str

    class Other(epaxos.Replicated):
        Known = Wish

        @epaxos.writes
        def draw(self, holder: object, copies: int = 2) -> int: ...
        @epaxos.writes
        def clear(self) -> None: ...
        @epaxos.writes
        def count(self) -> int: ...

    with epaxos.connect(Other, file) as other:
        for call, why in [
            (other.clear, "has no marked method 'clear'"),
            (other.count, "Desk.count only reads"),
            (lambda: other.draw("ann"), "another default for `copies`"),
            (lambda: other.draw(Wish("ann"), 1), "has no class Wish"),
            (lambda: other.draw(5, 1), "another type for `holder`"),
        ]:
            with pytest.raises(epaxos.Rejected, match=why):
                call()
        assert other.draw("ann", 1) == 1
    signature = schema_of(Desk).methods["draw"].encoded_signature
    with epaxos.SyncClient(file) as client:
        for call in b"\xff", cbor2.dumps(5), cbor2.dumps(["count"]), cbor2.dumps(["draw", ["ann"]]):
            with pytest.raises(epaxos.Rejected, match=r"malformed|Desk.draw writes"):
                client.execute("INVOKE", call, signature, "read")


def office_with(gates):
    """Return a release whose tickets are for the last of these gates."""
    Gate = enum.Enum("Gate", gates)  # noqa: N806

    @dataclass
    class Ticket:
        gate: Gate

    class Office(epaxos.Replicated):
        sold = 0

        @epaxos.writes
        def sell(self) -> list[Ticket]:
            self.sold += 1
            return [Ticket(Gate[gates[-1]])]

        @epaxos.reads
        def gate(self) -> Gate:
            return Gate[gates[-1]]

        @epaxos.reads
        def count(self) -> int:
            return self.sold

    return Office


def test_a_call_whose_result_a_worker_could_not_read_has_no_effect(tmp_path):
    old, new, newer = map(office_with, (["A"], ["A", "B"], ["A", "B", "C"]))
    file = write_file(tmp_path)
    with epaxos.replicate(new, file, "CA", data=tmp_path / "CA", clients=True, log=logging.getLogger("desk")) as own:
        with epaxos.connect(old, file) as office:
            with pytest.raises(epaxos.Rejected, match=r"too_new: .*may return Gate\.B, which this worker lacks"):
                office.sell()
            with pytest.raises(epaxos.Rejected, match=r"too_new: .*Gate has no member 'B'"):
                office.gate()
            assert office.count() == 0
        assert epaxos.replica_of(own).status()["failed"]["too_new"] == 1, "the replica has answered the read"
        with epaxos.connect(newer, file) as office:
            assert office.sell()[0].gate.name == "B"


def test_replicate_refuses_a_state_that_it_could_not_save(tmp_path):
    class Files(Desk):
        def __init__(self):
            self.drawn: list[range] = []

    with pytest.raises(TypeError, match=r"Files\.drawn may hold a range"):
        epaxos.replicate(Files, write_file(tmp_path), "CA", data=tmp_path / "CA")


def test_a_replica_takes_calls_only_if_it_says_so_and_its_directory_names_connect(tmp_path):
    with replica(file := write_file(tmp_path)), epaxos.connect(Desk, file) as desk:
        for call in desk.count, lambda: desk.draw("ann"):
            with pytest.raises(epaxos.ResponseError, match="clients=True"):
                call()
        with pytest.raises(epaxos.StorageError, match=r"in use by another replica.*`epaxos.connect`"), replica(file):
            pass


def test_users_have_their_roles_under_tls(tmp_path):
    users = (
        f'[[user]]\nname = "{name}"\npassword = "{name}-0123456789abcdef"\n{more}\n' for name, more in USERS.items()
    )
    file = write_file(tmp_path, "[tls]\n" + "".join(users))
    subprocess.run([sys.executable, "-m", "epaxos", "certs", "new"], cwd=tmp_path, check=True, capture_output=True)
    with replica(file, clients=True):
        with epaxos.connect(Desk, file, user="web") as desk:
            assert desk.draw("ann") == 1
            assert next(epaxos.follow(desk, after="")).method == "draw"
            assert epaxos.replica_of(desk).snapshot(fresh=True).chunks
        with epaxos.connect(Desk, file, user="audit") as desk:
            assert desk.count() == 1
            log = epaxos.replica_of(desk)
            for call in (
                lambda: desk.draw("bob"),
                lambda: next(epaxos.follow(desk, after="")),
                log.snapshot,
                log.position,
            ):
                with pytest.raises(epaxos.ResponseError, match=r"NOPERM .* the role write"):
                    call()
        for login, why in [({"user": "part"}, "NOPERM"), ({"user": "web", "password": "wrong"}, "WRONGPASS")]:
            with epaxos.connect(Desk, file, **login) as desk, pytest.raises(epaxos.ResponseError, match=why):
                desk.count()


def test_a_backup_under_load_ends_at_its_snapshot_and_a_stale_one_needs_its_release(tmp_path):
    class NextDesk(Desk):
        machine_name = "Desk"

        @epaxos.writes(version=2)
        def draw(self, holder: str, copies: int = 1) -> int:
            return 0

    def restored(name):
        found = epaxos.restore(tmp_path / f"{name}.backup", file, "CA", data=tmp_path / name)
        config = replace(epaxos.Config.of(file), cluster_id=found["cluster_id"])
        with epaxos.replicate(NextDesk, config, "CA", data=tmp_path / name, log=logging.getLogger("desk")) as desk:
            return desk.count()

    with replica(file := write_file(tmp_path)) as desk, ThreadPoolExecutor(1) as pool:
        before = desk.draw("ann")
        backup = pool.submit(epaxos.replica_of(desk).backup, tmp_path / "whole.backup")
        while not backup.done():
            desk.draw("bob")
        command = [sys.executable, "-m", "epaxos", "backup", "--stale", "stale.backup"]
        stale = pool.submit(subprocess.run, command, cwd=tmp_path, check=True, capture_output=True)
        while not stale.done():  # a late second snapshot of the first backup must not have the last call
            desk.draw("cid")
            wait([stale], timeout=0.02)
    assert backup.result() and stale.result() and restored("whole") >= before
    with pytest.raises(epaxos.MachineError, match=r"the backup ends with calls of another release: .*`draw`"):
        restored("stale")


@pytest.mark.parametrize(("choose", "is_secured"), [(epaxos.stale, False), (lambda handle: handle, True)])
def test_a_long_read_stays_at_its_replica_while_other_calls_move(
    cluster_text, tmp_path, monkeypatch, choose, is_secured
):
    began, released, runs = threading.Event(), threading.Event(), []

    class Office(Desk):
        @epaxos.reads
        def report(self) -> int:
            runs.append(threading.get_ident())
            began.set()
            released.wait(60)
            return len(self.drawn)

    monkeypatch.setattr("epaxos.client.failover.PROBE_TIMEOUT_S", 30)
    config = epaxos.Config.parse(cluster_text(3, ports=free_ports(6)), source="test")
    config = secured(config, tmp_path, clients="required") if is_secured else config
    log = logging.getLogger("desk")
    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        blocks = (epaxos.replicate(Office, config, name, data=tmp_path / name, log=log, clients=True) for name in NAMES)
        list(pool.map(stack.enter_context, blocks))
        office = stack.enter_context(epaxos.connect(Office, config, near="CA", timeout_s=60))
        assert office.draw("ann") == 1
        report = pool.submit(choose(office).report)
        try:
            assert began.wait(60)
            assert office.draw("bob") == 2 and choose(office).count() in (1, 2)
        finally:
            released.set()
        assert report.result() == 1 and len(runs) == 1


def test_concurrent_calls_of_threads_and_of_asyncio_share_commands(file, monkeypatch):
    async def main():
        async with epaxos.connect(Desk, file) as desk:
            while max(shared, default=0) < 2:  # the first calls may go alone, while their session is opened
                drawn = await asyncio.gather(*map(desk.draw, "a" * 50))
            cancelled = [asyncio.ensure_future(desk.count()) for _ in range(10)]
            await asyncio.sleep(0)
            assert all(each.cancel() for each in cancelled) and await desk.count() == max(drawn)
        return max(drawn)

    def counting(caller, session, number, calls, keys):
        shared.append(len(calls))
        return write_once(caller, session, number, calls, keys)

    shared, write_once = [], Caller.write_once
    monkeypatch.setattr(Caller, "write_once", counting)
    count = asyncio.run(asyncio.wait_for(main(), WITHIN_S))
    with epaxos.connect(Desk, file) as desk, ThreadPoolExecutor(50) as pool:
        assert sorted(pool.map(desk.draw, "b" * 200)) == [*range(count + 1, count + 201)]
    assert sum(shared) == count + 200


def test_failed_fresh_snapshot_raises_refused_at_a_worker_too(tmp_path):
    class Unsaved(epaxos.Replicated):
        @epaxos.writes
        def hold(self, is_held: bool) -> None:
            self.held = object() if is_held else None

    file = write_file(tmp_path)
    opening = epaxos.replicate(Unsaved, file, "CA", data=tmp_path / "CA", log=logging.getLogger("desk"), clients=True)
    with opening, epaxos.connect(Unsaved, file) as worker:
        worker.hold(True)
        with pytest.raises(epaxos.Refused, match=r"Unsaved\.held"):
            epaxos.replica_of(worker).snapshot(fresh=True)
        worker.hold(False)
        assert epaxos.replica_of(worker).snapshot(fresh=True).chunks
