"""The codec of runs, compiled and interpreted: against the format, against each other, and on bytes of any origin."""

import hashlib
import itertools
from itertools import product
from typing import Any

import pytest
from hypothesis import given, strategies as st

from epaxos import packing
from epaxos.command import (
    BARRIER_OP,
    CONT,
    ENTRY,
    HEADER,
    MAX_ENTRIES,
    MAX_KEY_BYTES,
    MAX_PACKED_BYTES,
    OPTION_1,
    OPTION_4,
    PACKED_HEADER,
    READ,
    RESERVED,
    SESSION_OP,
    WHOLE,
    Batch,
    Command,
    Entry,
)
from epaxos.errors import ProtocolError, Rejected
from epaxos.ids import BatchNumber
from tests.support.sources import forms

SECRET = bytes(range(16))
NAME = BatchNumber(2, 7, 99)
FORMS = forms("packing")
PURE = FORMS["pure"]
both = pytest.mark.parametrize("version", FORMS.values(), ids=FORMS)


def entries(flags: st.SearchStrategy[int]) -> st.SearchStrategy[Entry]:
    """Entries over few keys, so that runs meet."""
    key = st.sampled_from([b"", b"a", b"b", b"k" * 300]) | st.binary(max_size=3)

    def entry(op: int, flags: int, key: bytes, payload: bytes) -> Entry:
        return Entry(op, flags, b"" if flags & WHOLE else key, payload)

    return st.builds(entry, st.integers(0, BARRIER_OP - 1), flags, key, st.binary(max_size=20))


FLAGS = st.sampled_from([0, 0, READ, READ, WHOLE, WHOLE | READ, OPTION_1, READ | OPTION_4])
COMMANDS = st.lists(st.lists(entries(FLAGS), min_size=1, max_size=3).map(tuple), min_size=1, max_size=8)
READS = st.lists(st.lists(entries(st.just(READ)), min_size=1, max_size=3).map(tuple), min_size=1, max_size=4)
RUNS = (COMMANDS | READS).map(lambda commands: PURE.pack_commands(SECRET, commands))


@st.composite
def hostile(draw: st.DrawFn) -> bytes:
    """Valid runs with a few bytes changed, most often in the header or the entries; cut, extended, or noise."""
    run = bytearray(draw(RUNS))
    for _ in range(draw(st.integers(0, 3))):
        last = min(len(run), PACKED_HEADER.size + 3 * ENTRY.size) if draw(st.booleans()) else len(run)
        run[draw(st.integers(0, last - 1))] = draw(st.sampled_from([0, 1, 2, 4, 8, 16, 127, 255]) | st.integers(0, 255))
    kind = draw(st.integers(0, 9))
    if kind == 0:
        return bytes(run[: draw(st.integers(0, len(run)))])
    if kind == 1:
        return bytes(run) + draw(st.binary(max_size=20))
    return draw(st.binary(max_size=60)) if kind == 2 else bytes(run)


def outcome(function: Any, *arguments: object) -> object:
    """What a call gives, or the ProtocolError it raises, in a form that compares."""
    try:
        return function(*arguments)
    except ProtocolError as error:
        return f"ProtocolError: {error}"


def packed(*rows: tuple[int, int, int, int], body: bytes = b"", n: int | None = None, more: bytes = b"") -> bytes:
    """A run by hand: rows of (offset, key bytes, operation, flags)."""
    table = b"".join(ENTRY.pack(1, *row) for row in rows)
    return PACKED_HEADER.pack(len(rows) if n is None else n, len(body)) + table + body + more


# ------------------------------------------------------------------------------------------------------ the key hash


@both
def test_siphash_paper_vector(version: Any) -> None:
    assert version.key_hash(SECRET, bytes(range(15))) == 0xA129CA6149BE45E5


@both
def test_siphash_reference_vectors_of_short_messages(version: Any) -> None:
    first = {0: 0x726FDB47DD0E0E31, 1: 0x74F839C593DC67FD, 7: 0xAB0200F58B01D137, 8: 0x93F5F5799A932462}
    assert {size: version.key_hash(SECRET, bytes(range(size))) for size in first} == first


@both
def test_siphash_of_every_length_is_that_of_earlier_releases(version: Any) -> None:
    hashes = [version.key_hash(SECRET, (bytes(range(255, 0, -1)) * 2)[:size]) for size in range(300)]
    assert hashlib.sha256(repr(hashes).encode()).hexdigest()[:16] == "7f620981fd457bef"


@both
@given(key=st.binary(max_size=70), secret=st.binary(min_size=16, max_size=16))
def test_siphash_is_the_same_in_both(version: Any, key: bytes, secret: bytes) -> None:
    assert version.key_hash(secret, key) == PURE.key_hash(secret, key)


@both
@pytest.mark.parametrize("size", [0, 15, 17])
def test_a_secret_of_another_length_is_refused(version: Any, size: int) -> None:
    with pytest.raises(ValueError, match=f"{size} bytes, not 16"):
        version.key_hash(bytes(size), b"key")
    with pytest.raises(ValueError, match=f"{size} bytes, not 16"):
        version.pack_commands(bytes(size), [(Entry(1, 0, b"key", b""),)])


# ------------------------------------------------------------------------------------------------------ the format


@both
def test_the_packed_form_byte_for_byte(version: Any) -> None:
    commands = [(Entry(1, 0, b"ab", b"xyz"),), (Entry(2, READ, b"c", b""), Entry(3, WHOLE, b"", b"!"))]
    assert version.pack_commands(SECRET, commands) == (
        PACKED_HEADER.pack(3, 7)
        + ENTRY.pack(PURE.key_hash(SECRET, b"ab"), 0, 2, 1, 0)
        + ENTRY.pack(PURE.key_hash(SECRET, b"c"), 5, 1, 2, READ)
        + ENTRY.pack(0, 6, 0, 3, WHOLE | CONT)
        + b"abxyzc!"
    )


@both
@given(commands=COMMANDS)
def test_decoding_undoes_encoding(version: Any, commands: list[Command]) -> None:
    run = version.pack_commands(SECRET, iter(commands))
    assert run == PURE.pack_commands(SECRET, commands)
    assert version.unpack_commands(run) == commands
    assert version.check_packed(run) == version.count_commands(run) == len(commands)
    assert all(isinstance(entry, Entry) for command in version.unpack_commands(run) for entry in command)


@both
@given(run=RUNS)
def test_a_batch_is_read_in_place(version: Any, run: bytes) -> None:
    data, at = Batch.of(NAME, run, version.count_engine_entries(run)).data, HEADER.size
    assert version.count_engine_entries(data, at) == PURE.count_engine_entries(run)
    assert version.check_batch(data) == Batch(data)
    assert version.check_packed(data, at) == version.check_packed(run)
    assert version.unpack_commands(data, at) == version.unpack_commands(run)
    assert version.count_commands(data, at) == version.count_commands(run)
    assert version.read_mask(data, at) == version.read_mask(run)
    assert version.count_touching(data, 0, at) == version.count_touching(run, 0)
    assert version.cut_packed(data, 0, 1, at) == version.cut_packed(run, 0, 1)
    assert version.conflicting(data, run, at) == version.conflicting(run, data, 0, at) == version.conflicting(run, run)
    assert packing.footprint(data, at) == packing.footprint(run)


@both
def test_a_barrier_is_valid_alone_and_conflicts_with_everything(version: Any) -> None:
    run = packing.pack_barrier()
    assert version.check_packed(run) == 1
    assert Batch.of(NAME, run).is_barrier
    assert version.unpack_commands(run) == [(Entry(BARRIER_OP, WHOLE, b"", b""),)]
    assert version.pack_commands(SECRET, version.unpack_commands(run)) == run
    assert version.conflicting(run, version.pack_commands(SECRET, [(Entry(1, READ, b"k", b""),)]))


# -------------------------------------------------------------------------------------------------- what is refused

BAD_RUNS = [
    (b"", "0 bytes hold no run"),
    (b"1234567", "7 bytes hold no run"),
    (packed(), "a packed buffer of 0 entries"),
    (packed((0, 0, 1, 0), n=MAX_ENTRIES + 1), f"a packed buffer of {MAX_ENTRIES + 1} entries"),
    (PACKED_HEADER.pack(1, MAX_PACKED_BYTES) + bytes(16), f"at most {MAX_PACKED_BYTES}"),
    (PACKED_HEADER.pack(1, 0xFFFFFFFF) + bytes(16), f"at most {MAX_PACKED_BYTES}"),
    (packed((0, 0, 1, 0), more=b"!"), "a packed buffer of 24 bytes by its header has 25"),
    (packed((0, 0, 1, 0), n=2), "a packed buffer of 40 bytes by its header has 24"),
    (packed((1, 1, 1, 0), body=b"xy"), "first entry has offset 1"),
    (packed((0, 1, 1, CONT), body=b"x"), "does not begin the buffer"),
    (packed((0, 2, 1, 0), (1, 1, 1, 0), body=b"xyz"), "entry 1 begins at 1, before the key in front of it ends at 2"),
    (packed((0, 1, 1, 0), (3, 0, 1, 0), (2, 1, 1, 0), body=b"xyz"), "entry 2 begins at 2"),
    (packed((0, 4, 1, 0), body=b"xyz"), "last key ends at 4 in a body of 3"),
    (packed((0, 0, 1, 0), (0xFFFFFFFF, 0xFFFF, 1, 0), body=b"xyz"), "last key ends at 4295032830"),
    (packed((0, 1, 1, RESERVED), body=b"x"), "entry 0 has flags 0x08 with the reserved bit"),
    (packed((0, 1, 1, WHOLE), body=b"x"), "a key of 1 bytes"),
    (packed((0, 0, BARRIER_OP, 0)), "a Barrier stands alone"),
    (packed((0, 0, BARRIER_OP, WHOLE | READ)), "a Barrier stands alone"),
    (packed((0, 0, BARRIER_OP, WHOLE), (0, 0, 1, 0)), "entry 0 of 2 is a Barrier"),
    (packed((0, 0, 1, 0), (0, 0, BARRIER_OP, WHOLE | CONT)), "entry 1 of 2 is a Barrier"),
]


@both
@pytest.mark.parametrize(("run", "words"), BAD_RUNS, ids=[words for _, words in BAD_RUNS])
def test_the_error_for_a_malformed_packed_buffer_names_the_flaw(version: Any, run: bytes, words: str) -> None:
    for call, data in (
        (version.check_packed, run),
        (version.unpack_commands, run),
        (version.check_batch, Batch.of(NAME, run).data),
    ):
        with pytest.raises(ProtocolError, match=f"{words}|shorter than its header"):
            call(data)


@both
@pytest.mark.parametrize("at", [-1, 17, 1 << 40])
def test_a_place_outside_of_the_bytes_holds_no_run(version: Any, at: int) -> None:
    with pytest.raises(ProtocolError, match="hold no run"):
        version.check_packed(packed((0, 0, 1, 0)), at)


@both
def test_a_batch_header_of_another_version_is_refused(version: Any) -> None:
    data = Batch.of(NAME, packed((0, 0, 1, 0))).data
    with pytest.raises(ProtocolError, match="batch version 99"):
        version.check_batch(bytes([99]) + data[1:])
    with pytest.raises(ProtocolError, match="shorter than its header"):
        version.check_batch(data[: HEADER.size])


@both
def test_a_batch_announces_its_engine_entries(version: Any) -> None:
    for run, own in ((packing.pack_barrier(b"payload"), 1), (packed((0, 0, SESSION_OP, 0), (0, 0, 1, CONT)), 1)):
        assert version.count_engine_entries(run) == own
        assert version.check_batch(Batch.of(NAME, run, own).data).engine_entries == own
        with pytest.raises(ProtocolError, match="announces 0 engine entries"):
            version.check_batch(Batch.of(NAME, run).data)


def test_engine_entries_are_taken_out_with_the_commands_that_do_not_count() -> None:
    engine = Entry(SESSION_OP, READ, b"session", b"stamp")
    a, b, c = (tuple(Entry(1, flags, key, b"value of " + key) for flags in (0, READ)) for key in (b"a", b"bb", b"ccc"))
    run = PURE.pack_commands(SECRET, [(*a, engine), b, (engine,), (*c, engine)])
    assert packing.without_engine_entries(run, [True, True, False, True]) == PURE.pack_commands(SECRET, [a, b, c])
    assert packing.without_engine_entries(run, [False, False, False, True]) == PURE.pack_commands(SECRET, [c])
    for keep in ([False] * 4, [False, False, True, False], [True] * 5):
        with pytest.raises(ValueError):
            packing.without_engine_entries(run, keep)


@both
@given(run=hostile())
def test_bytes_of_any_origin_get_one_verdict(version: Any, run: bytes) -> None:
    verdict = outcome(version.check_packed, run)
    assert verdict == outcome(PURE.check_packed, run)
    data = Batch.of(NAME, run).data
    assert outcome(version.check_batch, data) == outcome(PURE.check_batch, data)
    assert isinstance(verdict, int) == isinstance(outcome(version.unpack_commands, run), list)


@both
@given(run=hostile())
def test_a_valid_packed_buffer_has_only_one_encoding(version: Any, run: bytes) -> None:
    if isinstance(outcome(version.check_packed, run), int):
        assert version.check_packed(
            version.pack_commands(SECRET, version.unpack_commands(run))
        ) == version.check_packed(run)
        rest = PACKED_HEADER.size + ENTRY.size * PACKED_HEADER.unpack_from(run)[0]
        assert version.pack_commands(SECRET, version.unpack_commands(run))[rest:] == run[rest:]


@both
@given(run=hostile(), other=hostile(), key_hash=st.integers(0, (1 << 64) - 1))
@pytest.mark.thorough
def test_looking_at_bytes_of_any_origin_does_no_harm(version: Any, run: bytes, other: bytes, key_hash: int) -> None:
    assert outcome(version.count_commands, run) == outcome(PURE.count_commands, run)
    assert outcome(version.read_mask, run) == outcome(PURE.read_mask, run)
    assert outcome(version.count_touching, run, key_hash) == outcome(PURE.count_touching, run, key_hash)
    found = outcome(lambda: packing.footprint(run).conflicts(packing.footprint(other)))
    assert outcome(version.conflicting, run, other) == found


MALFORMED: list[tuple[list[Command], str]] = [
    ([], "a packed buffer without commands"),
    ([()], "a command without entries"),
    ([(Entry(256, 0, b"", b""),)], "one byte"),
    ([(Entry(1, -1, b"", b""),)], "one byte"),
    ([(Entry(1, CONT, b"", b""),)], "the codec's"),
    ([(Entry(1, RESERVED, b"", b""),)], "the codec's"),
    ([(Entry(1, WHOLE, b"k", b""),)], "whole state has a key of 1 bytes"),
    ([(Entry(BARRIER_OP, 0, b"", b""),)], "a Barrier stands alone"),
    ([(Entry(BARRIER_OP, WHOLE, b"", b""), Entry(1, 0, b"k", b""))], "a Barrier stands alone"),
]


@both
@pytest.mark.parametrize(("commands", "words"), MALFORMED, ids=[words for _, words in MALFORMED])
def test_what_the_format_cannot_say_is_malformed(version: Any, commands: list[Command], words: str) -> None:
    with pytest.raises(Rejected, match=words) as caught:
        version.pack_commands(SECRET, commands)
    assert caught.value.reason == "malformed"


@both
@pytest.mark.parametrize(
    "commands",
    [
        [(Entry(1, 0, bytes(MAX_KEY_BYTES + 1), b""),)],
        [(Entry(1, WHOLE, b"", b""),)] * (MAX_ENTRIES + 1),
        [(Entry(1, WHOLE, b"", bytes(MAX_PACKED_BYTES - PACKED_HEADER.size - ENTRY.size + 1)),)],
    ],
    ids=["key", "entries", "bytes"],
)
def test_what_is_beyond_the_limits_is_too_large(version: Any, commands: list[Command]) -> None:
    with pytest.raises(Rejected) as caught:
        version.pack_commands(SECRET, commands)
    assert caught.value.reason == "too_large"


@both
def test_the_limits_themselves_are_allowed(version: Any) -> None:
    key = bytes(MAX_KEY_BYTES)
    assert version.unpack_commands(version.pack_commands(SECRET, [(Entry(1, 0, key, b""),)])) == [
        (Entry(1, 0, key, b""),)
    ]
    assert (
        version.check_packed(version.pack_commands(SECRET, [(Entry(1, WHOLE, b"", b""),)] * MAX_ENTRIES)) == MAX_ENTRIES
    )


@both
def test_what_is_not_bytes_is_a_type_error(version: Any) -> None:
    for entry in (Entry(1, 0, None, b""), Entry(1, 0, b"", None), Entry(1, 0, "k", b"")):  # type: ignore[arg-type]
        with pytest.raises(TypeError):
            version.pack_commands(SECRET, [(entry,)])
    for call in (version.check_packed, version.check_batch, version.count_commands, version.read_mask):
        with pytest.raises(TypeError):
            call(None)
    with pytest.raises(TypeError):
        version.merge_packed([packed((0, 0, 1, 0)), None])


# ----------------------------------------------------------------------------------------------- merging and cutting


@both
@given(parts=st.lists(COMMANDS, min_size=1, max_size=4))
@pytest.mark.thorough
def test_merging_concatenates(version: Any, parts: list[list[Command]]) -> None:
    runs = [PURE.pack_commands(SECRET, commands) for commands in parts]
    assert version.merge_packed(runs) == PURE.pack_commands(SECRET, itertools.chain(*parts))


@both
@given(commands=COMMANDS, data=st.data())
def test_cutting_takes_whole_commands(version: Any, commands: list[Command], data: st.DataObject) -> None:
    run = PURE.pack_commands(SECRET, commands)
    first = data.draw(st.integers(0, len(commands) - 1))
    count = data.draw(st.integers(1, len(commands) - first))
    assert version.cut_packed(run, first, count) == PURE.pack_commands(SECRET, commands[first : first + count])


@both
@pytest.mark.parametrize("span", [(-1, 1), (0, 0), (0, -1), (0, 3), (1, 2), (2, 1), (1 << 40, 1), (0, 1 << 40)])
def test_commands_that_are_not_there_cannot_be_cut(version: Any, span: tuple[int, int]) -> None:
    run = PURE.pack_commands(SECRET, [(Entry(1, 0, b"a", b""), Entry(1, 0, b"b", b"")), (Entry(1, 0, b"c", b""),)])
    with pytest.raises(ValueError, match="of a packed buffer of 2"):
        version.cut_packed(run, *span)


@both
def test_what_cannot_be_merged(version: Any) -> None:
    many = PURE.pack_commands(SECRET, [(Entry(1, WHOLE, b"", b""),)] * (MAX_ENTRIES // 2 + 1))
    with pytest.raises(Rejected, match="too_large"):
        version.merge_packed([many, many])
    with pytest.raises(ValueError, match="no run"):
        version.merge_packed([])
    with pytest.raises(ValueError, match="a Barrier stands alone"):
        version.merge_packed([packed((0, 0, 1, 0)), packing.pack_barrier()])


# ----------------------------------------------------------------------------------------------------------- looking


@both
@given(commands=COMMANDS)
def test_the_read_mask_is_one_byte_a_command(version: Any, commands: list[Command]) -> None:
    mask = version.read_mask(PURE.pack_commands(SECRET, commands))
    assert list(mask) == [int(all(entry.flags & READ for entry in command)) for command in commands]


@both
@given(commands=COMMANDS, key=st.sampled_from([b"a", b"b", b"absent"]))
def test_counting_the_commands_that_touch_a_key(version: Any, commands: list[Command], key: bytes) -> None:
    touching = [any(entry.flags & WHOLE or entry.key == key for entry in command) for command in commands]
    run = PURE.pack_commands(SECRET, commands)
    assert version.count_touching(run, PURE.key_hash(SECRET, key)) == sum(touching)


@both
@given(a=RUNS, b=RUNS)
def test_the_conflict_relation_is_that_of_the_footprints(version: Any, a: bytes, b: bytes) -> None:
    assert (
        version.conflicting(a, b) == version.conflicting(b, a) == packing.footprint(a).conflicts(packing.footprint(b))
    )


@both
def test_short_runs_conflict_exactly_if_two_of_their_entries_do(version: Any) -> None:
    """Random runs are so long that they mostly conflict in several ways, of which one may go unnoticed."""
    kinds = [Entry(1, read | (0 if key else WHOLE), key, b"") for key in (b"a", b"b", b"") for read in (0, READ)]
    runs = {run: PURE.pack_commands(SECRET, list(zip(run))) for n in (1, 2) for run in product(kinds, repeat=n)}
    for a, b in product(runs, repeat=2):
        pairs = (x.flags & y.flags & READ for x, y in product(a, b) if x.key == y.key or (x.flags | y.flags) & WHOLE)
        assert version.conflicting(runs[a], runs[b]) == (not all(pairs)), (a, b)


@both
def test_a_large_and_a_small_run_meet_in_one_key(version: Any) -> None:
    def run(*keys: bytes, flags: int = 0) -> bytes:
        encoded: bytes = PURE.pack_commands(SECRET, [(Entry(1, flags, key, b""),) for key in keys])
        return encoded

    many = [b"%d" % i for i in range(300)]
    assert not version.conflicting(run(*many), run(b"x", b"y"))
    assert version.conflicting(run(*many), run(b"x", b"299", flags=READ))
    assert version.conflicting(run(b"x", b"0"), run(*many, flags=READ))
    assert not version.conflicting(run(b"x", b"0", flags=READ), run(*many, flags=READ))


@both
@given(COMMANDS, st.data())
def test_entries_are_picked_from_commands(version, commands, data):
    run = b"head" + PURE.pack_commands(SECRET, commands)
    assert version.end_entries(run, False, 4) == [command[0] for command in commands]
    assert version.end_entries(run, True, 4) == [command[-1] for command in commands]
    plain = [tuple(entry._replace(op=1) for entry in command) for command in commands]
    keep = [True, *(data.draw(st.booleans()) for _ in plain[1:])]
    run = b"head" + PURE.pack_commands(SECRET, [(*each, Entry(SESSION_OP, READ, b"s", b"stamp")) for each in plain])
    kept = [each for each, is_kept in zip(plain, keep, strict=True) if is_kept]
    assert version.without_engine_entries(run, keep, 4) == PURE.pack_commands(SECRET, kept)
    stamped = [each for each, is_kept in zip(PURE.unpack_commands(run, 4), keep, strict=True) if is_kept]
    assert version.select_packed(run[4:], bytes(keep)) == PURE.pack_commands(SECRET, stamped)
    assert version.payloads(run, 4) == [command[0].payload for command in commands]


@both
def test_the_keys_of_the_widest_read_are_counted(version):
    read, write, everything = Entry(1, READ, b"a", b""), Entry(1, 0, b"a", b""), Entry(1, READ | WHOLE, b"", b"")
    for command, keys in {(read,): 1, (read, read): 2, (read, write): 0, (everything,): MAX_ENTRIES}.items():
        assert version.keys_read(PURE.pack_commands(SECRET, [(read,), command, (read,)])) == keys
    assert version.keys_read(PURE.pack_commands(SECRET, [(read._replace(key=b""),)])) == 2


@both
@given(st.lists(st.binary(max_size=5), max_size=4), st.integers(0, 30))
def test_arguments_are_preceded_by_their_lengths(version: Any, words: list[bytes], cut: int) -> None:
    parts = [len(word).to_bytes(4, "little") + word for word in words]
    payload = b"".join(parts)
    assert version.pack_args(iter(words)) == version.pack_args(map(bytearray, words)) == payload
    prefixes = {b"".join(parts[:count]): words[:count] for count in range(len(words) + 1)}
    assert version.unpack_args(payload[:cut]) == prefixes.get(payload[:cut])
    assert version.unpack_args(payload[cut:]) == PURE.unpack_args(payload[cut:])
