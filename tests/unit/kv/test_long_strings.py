"""Long strings are changed in place. Neither snapshots, nor undone scripts, nor copies, nor any result shows it."""

import tracemalloc
from random import Random
from typing import Any

import pytest

from epaxos.command import LAST_VERSION, Batch, Command, whole
from epaxos.ids import BatchNumber
from epaxos.kv.commands.transactions import exec_command
from epaxos.kv.keyspace import store
from epaxos.kv.keyspace.codes import Op
from epaxos.kv.machine import PyKv
from epaxos.packing import pack_commands
from tests.support.kv import SECRET, Machine, both, command
from tests.support.kv_scripts import evaluated

LONG = store.MUTABLE_BYTES
UNDO = " string.rep('a', 1e12)"
OTHERS = (
    *("get {}", "mget {} {}", "strlen {}", "type {}", "incr {}", "incrbyfloat {} 1", "bitcount {}", "getbit {} 9"),
    *("getrange {} 5 -5", "getex {} ex 99", "expire {} 99", "rename {} {}", "copy {} {} replace", "llen {}"),
    *("scan 0 type string", "getset {} v", "set {} v ex 9 get", "getdel {}", "del {}", "flushall"),
)


def run(kv: Any, each: Command, version: int = LAST_VERSION) -> bytes:
    (reply,) = kv.apply_batch(Batch.of(BatchNumber(0, 1, 1), pack_commands(SECRET, [each]), 0, 1, version), [1])
    return reply


def line(rng: Random) -> str:
    key, other = rng.choices("ab", k=2)
    at = rng.choice((0, LONG - 1, LONG, rng.randrange(3 * LONG)))
    text = rng.choice("xyz") * rng.choice((1, 9, LONG))
    edits = f"append {key} {text}", f"setrange {key} {at} {text}", f"setbit {key} {8 * at + 1} {rng.randrange(2)}"
    return rng.choice(edits) if rng.random() < 0.6 else rng.choice(OTHERS).format(key, other)


def script(lines: list[str], end: str = "") -> Command:
    return whole(evaluated(" ".join(f"redis.pcall({', '.join(map(repr, each.split()))})" for each in lines) + end))


def anything(rng: Random) -> Command:
    lines = [line(rng) for _ in range(rng.randint(1, 5))]
    together = exec_command(Op.EXEC, Op.WATCH, bytes(16), [], list(map(command, lines)))
    return rng.choice((command(lines[0]), together, script(lines), script(lines, UNDO)))


def whole_state(frozen: Any) -> tuple[bytes, bytes]:
    copy = PyKv()
    copy.load(iter(frozen))
    return copy.digest(), frozen.digest()


@both
@pytest.mark.parametrize("version", [3, LAST_VERSION])
def test_all_is_as_if_each_change_made_a_copy(machine: Machine, version: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, kv, copying = Random(version), machine(), PyKv()
    frozen, then, in_place = None, None, 0
    for _ in range(600):
        each = anything(rng)
        with monkeypatch.context() as patch:
            patch.setattr(store, "MUTABLE_BYTES", 1 << 30)
            expected = run(copying, each, version)
        assert run(kv, each, version) == expected
        assert kv.digest() == copying.digest()
        in_place += len(kv.get(b"a") or b"") >= LONG
        if rng.random() < 0.1:
            assert frozen is None or whole_state(frozen) == then
            frozen, then = (None, None) if frozen else (kv.freeze(), whole_state(copying.freeze()))
    assert in_place > 200


@both
@pytest.mark.parametrize("edit", ["setbit k 9 {}", "setrange k 9 {}", "append k {}"])
@pytest.mark.parametrize("how", ["alone", "in a script", "undone", "during a snapshot"])
def test_a_change_copies_nothing_after_the_first(machine: Machine, edit: str, how: str) -> None:
    def change(bit: int) -> Command:
        lines = ["expire k 99", "strlen k", edit.format(bit)]
        return {"in a script": script(lines), "undone": script(lines, UNDO)}.get(how, command(lines[-1]))

    kv = machine()
    run(kv, command("setrange k 4000000 x"))
    frozen = kv.freeze() if how == "during a snapshot" else None
    run(kv, command("append k x"))
    tracemalloc.start()
    try:
        replies = [run(kv, change(bit)) for bit in (1, 0, 1)]
        assert tracemalloc.get_traced_memory()[1] < 200_000
    finally:
        tracemalloc.stop()
    assert [reply.startswith(b"-") for reply in replies] == [how == "undone"] * 3
    del frozen


@pytest.mark.parametrize(("version", "expected"), [(3, b"-ERR the script was undone"), (LAST_VERSION, b":500")])
def test_a_script_pays_for_the_whole_string_only_in_earlier_versions(version: int, expected: bytes) -> None:
    kv = PyKv()
    run(kv, command("setbit k 100000000 0"))
    source = "for i = 1, 500 do redis.call('setbit', KEYS[1], i, 1) end return redis.call('bitcount', KEYS[1])"
    assert run(kv, evaluated(source, b"k"), version).startswith(expected)
