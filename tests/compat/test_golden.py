"""Version 1 of the wire, byte for byte, as `tests/compat/golden/wire-1.txt` pins it.

A change of these bytes is a change of the version. `EPAXOS_REWRITE_GOLDEN=1 pytest tests/compat/test_golden.py` writes
the file anew, for bytes that are added.
"""

import os
import pickle
from pathlib import Path
from unittest.mock import Mock

import pytest

from epaxos.command import NOP, READ, WHOLE, Batch, Entry
from epaxos.engine.apply.applied_log import ExecutedLog, LoggedBatch, Notes
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.position import CheckpointPosition
from epaxos.engine.epochs.record_keys import restored_key
from epaxos.ids import BatchNumber, InstanceId
from epaxos.machines.opaque import checksum_of
from epaxos.messages import (
    BOOL,
    LANE,
    PAYLOAD,
    Compacted,
    Fetch,
    FetchAny,
    Invalidator,
    Kept,
    KeptAs,
    Message,
    Part,
    Preparing,
    Pull,
    Pulled,
    PullFresh,
    Retain,
    Retains,
    Room,
    RoomAfter,
    Seen,
    SlotRange,
    Summed,
    Unseen,
    UnseenOK,
    decode,
    kinds,
)
from epaxos.net.frames import CLOCK, PING, PONG, FrameReader, control, encode_control, encode_frame
from epaxos.node.backup.file import Manifest, Standing, encode
from epaxos.node.peers.hello import PREFIX, Hello, decode_hello, encode_hello, encode_verdict, fingerprint
from epaxos.packing import pack_commands
from epaxos.protocols.epaxos.messages import (
    Accept,
    AcceptOK,
    CheckpointSoon,
    Commit,
    CommitQuery,
    HighestSlots,
    HighestSlotsOK,
    Nack,
    PreAccept,
    PreAcceptOK,
    Proposal,
    ReadDeps,
    ReadDepsOK,
    Recover,
    RecoverOK,
    StillSending,
    Survey,
    SurveyOK,
    Validate,
    ValidateOK,
    ValidatePart,
    Waiting,
)
from epaxos.protocols.leader.messages import Forward, Padding, ReadIndex, ReadIndexOK, TimeoutNow
from epaxos.protocols.raft.messages import AppendEntries, AppendOK, RequestVote, Vote
from epaxos.protocols.registry import PAXOS, VR, ZAB, all_messages

GOLDEN = Path(__file__).parent / "golden" / "wire-1.txt"
SECRET = bytes(range(16))
ID = InstanceId(0, 118, 1)
DEP, MORE = (7, 117, 300), (7, 117, 70_000)
BATCH = Batch.of(
    BatchNumber(1, 5, 1000),
    pack_commands(
        SECRET,
        [
            (Entry(1, 0, b"colour", b"blue"),),
            (Entry(2, READ, b"a", b""), Entry(2, READ, b"b", b"")),
            (Entry(3, WHOLE | READ, b"", b"*"),),
        ],
    ),
)
MESSAGES: tuple[Message, ...] = (
    PreAccept(id=ID, payload=BATCH, init_dep=DEP),
    PreAcceptOK(id=ID, dep=MORE),
    Accept(id=ID, ballot=0, payload=BATCH, dep=MORE),
    AcceptOK(id=ID, ballot=5, nop=True, dep=(0, 0, 0)),
    Commit(id=ID, payload=None, dep=MORE),
    Recover(epoch=0, lane=1, first=118, last=1117, ballot=5),
    RecoverOK(id=ID, ballot=5, abal=2, phase=2, nop=False, payload=BATCH, dep=MORE, registered=True, init_dep=DEP),
    Validate(id=ID, ballot=5, payload=BATCH, init_dep=DEP, dep=MORE),
    ValidateOK(
        id=ID, ballot=5, invalid=(Invalidator(InstanceId(0, 301, 2), True), Invalidator(InstanceId(0, 8, 0), False))
    ),
    ValidatePart(id=ID, ballot=5, invalid=(Invalidator(InstanceId(0, 8, 0), False),)),
    Waiting(id=ID, k=1, dep=MORE),
    Nack(id=ID, ballot=8),
    CommitQuery(epoch=0, ranges=(SlotRange(0, 1, 7), SlotRange(2, 300, (1 << 62) - 1)), fresh=True),
    HighestSlots(epoch=0, incarnation=5, number=1000),
    HighestSlotsOK(epoch=0, incarnation=5, number=1000, slots=DEP),
    ReadDeps(epoch=0, payload=BATCH),
    ReadDepsOK(epoch=0, incarnation=5, number=1000, dep=DEP),
    Survey(epoch=0),
    SurveyOK(epoch=0, rtts_us=(72_000, 0, 88_000)),
    CheckpointSoon(epoch=0),
    StillSending(epoch=0, lane=2),
    Proposal(id=ID, ballot=0, payload=None, dep=MORE),
    RequestVote(term=7, last_index=300, last_term=6, pre=True, transfer=False),
    Vote(term=7, granted=True, pre=False),
    AppendEntries(term=7, prev_index=300, prev_term=6, entry_term=7, payload=BATCH, commit=299, round=5),
    AppendOK(term=7, ok=False, index=300, hint=200, hint_term=4, round=5),
    Forward(payload=BATCH),
    ReadIndex(incarnation=5, number=1000),
    ReadIndexOK(incarnation=5, number=1000, index=300),
    TimeoutNow(term=7),
    Padding(data=bytes(4)),
    Kept(number=12, digest=0x0102030405060708, deleted=9),
    Fetch(number=12, part=300),
    Part(number=12, part=300, parts=301, data=b"state"),
    KeptAs(number=12, digest=0x0102030405060708, deleted=9, version=2),
    Preparing(number=12),
    Retain(number=12),
    Room(checkpoint=12, log_bytes=300, spare_bytes=301),
    RoomAfter(checkpoint=12, log_bytes=300, spare_bytes=301, least=14),
    Retains(lacks=9),
    Summed(number=12, interval=0x01020304, total=7),
    FetchAny(number=0, part=0),
    Pull(incarnation=5, request=7, epoch=2, checkpoint=12, executed=b"ids", after=900, offset=0, window=60_001),
    PullFresh(incarnation=5, request=7, epoch=2, checkpoint=12, executed=b"ids", after=900, offset=0, window=60_001),
    Pulled(incarnation=5, request=7, checksum=0x0102030405060708, size=4, offset=0, data=b"sccs"),
    Compacted(incarnation=5, request=7),
    Seen(writes=b"ids"),
    Unseen(writes=b"ids"),
    UnseenOK(writes=b"ids", executed=b"id", revoked=b"\0\1\0", linked=5, age_us=70_000),
)
MORE_FORMS: dict[str, Message] = {
    "Forward with a time": Forward(payload=Batch.of(BATCH.name, BATCH.packed, 0, 1_800_000_000_123)),
    "PreAccept scheduled": PreAccept(id=ID, payload=BATCH, init_dep=DEP, kind=2, oq=0b101, process_at=1 << 50),
    "PreAcceptOK scheduled": PreAcceptOK(id=ID, dep=MORE, late_by=-700),
    "Accept with NOP": Accept(id=ID, ballot=5, payload=NOP, dep=(0, 0, 0)),
    "Commit with batch": Commit(id=ID, payload=BATCH, dep=MORE),
    "Commit with NOP": Commit(id=ID, payload=NOP, dep=(0, 0, 0)),
    "AppendEntries with NOP": AppendEntries(
        term=7, prev_index=300, prev_term=6, entry_term=7, payload=NOP, commit=299, round=0
    ),
    "AppendEntries without": AppendEntries(
        term=7, prev_index=300, prev_term=6, entry_term=0, payload=None, commit=299, round=5
    ),
    "RecoverOK knowing nothing": RecoverOK(
        id=ID, ballot=5, abal=0, phase=0, nop=False, payload=None, dep=(0, 0, 0), registered=False, init_dep=(0, 0, 0)
    ),
}


def _numbered(cls: type[Message]) -> Message:
    """Return a message whose numbers follow from the names of its fields, so that another order gives other bytes."""
    fixed = {PAYLOAD: BATCH, BOOL: True, LANE: 2}
    return cls(**{name: fixed.get(kind, sum(name.encode())) for name, kind in kinds(cls)})


MORE_FORMS |= {
    f"{spec.name} {cls.__name__}": _numbered(cls)
    for spec in (PAXOS, VR, ZAB)
    for cls in spec.messages().values()
    if f".{spec.name}." in cls.__module__
}
BY_NAME = {type(message).__name__: message for message in MESSAGES} | MORE_FORMS
HELLO = Hello(
    cluster="shop",
    replica=1,
    name="VA",
    disk=SECRET.hex(),
    incarnation=5,
    n=3,
    protocol="epaxos",
    secret=fingerprint(SECRET),
)
OTHERS = {
    "hello": encode_hello(HELLO),
    "verdict good": encode_verdict(),
    "verdict bad": encode_verdict("cluster: shop here, toys there"),
    "ping": encode_control(PING, 0x0102030405060708),
    "pong": encode_control(PONG, 0x0102030405060708),
    "clock": encode_control(CLOCK, 1_800_000_000_123_456),
}


def current() -> dict[str, bytes]:
    """What this source writes today."""
    return {name: encode_frame(message) for name, message in BY_NAME.items()} | OTHERS


@pytest.fixture(scope="module")
def golden() -> dict[str, bytes]:
    if os.environ.get("EPAXOS_REWRITE_GOLDEN"):
        GOLDEN.write_text("".join(f"{name}: {data.hex()}\n" for name, data in current().items()))
    lines = (line.rpartition(": ") for line in GOLDEN.read_text().splitlines())
    return {name: bytes.fromhex(data) for name, _, data in lines}


def test_every_message_has_its_bytes(golden: dict[str, bytes]) -> None:
    assert {type(message) for message in BY_NAME.values()} == set(all_messages().values())
    assert list(golden) == list(current())


@pytest.mark.parametrize("name", [*BY_NAME, *OTHERS])
def test_the_bytes_are_those_of_version_1(golden: dict[str, bytes], name: str) -> None:
    assert current()[name].hex() == golden[name].hex()


@pytest.mark.parametrize("name", BY_NAME)
def test_the_bytes_of_version_1_are_still_read(golden: dict[str, bytes], name: str) -> None:
    [frame] = FrameReader(1 << 16).feed(golden[name])
    assert decode(frame.header, frame.raw, 3) == BY_NAME[name]


def test_the_link_s_own_bytes_are_still_read(golden: dict[str, bytes]) -> None:
    frames = FrameReader(64).feed(golden["ping"] + golden["pong"])
    assert [control(frame) for frame in frames] == [(PING, 0x0102030405060708), (PONG, 0x0102030405060708)]
    assert decode_hello(golden["hello"][: PREFIX.size], golden["hello"][PREFIX.size :]) == HELLO


def test_the_hello_of_a_release_that_is_too_old_is_still_read() -> None:
    """It is refused with a reason, and it may prove a rollback."""
    data = bytes.fromhex(
        "455061786f730d0a010001008000a967636c75737465726473686f70677265706c69636101646e616d65625641646469736b78203030"
        "3031303230333034303530363037303830393061306230633064306530666b696e6361726e6174696f6e05616e036870726f746f636f"
        "6c66657061786f7368636f6e666c696374016673656372657448b94467b9fdd6306c"
    )
    assert decode_hello(data[: PREFIX.size], data[PREFIX.size :]) == HELLO


def test_checksum_of_results_keeps_its_stored_bytes() -> None:
    """With another checksum, a start or a restore would refuse an unchanged machine."""
    refusal = bytes.fromhex("ff9e1b6c52d047a8b3f4e60d7a21c985") + b"-no"
    logged = LoggedBatch(0, 0, BATCH, checksum=checksum_of(BATCH, [b"30", None, b"", refusal, pickle.dumps(1)]))
    origin = {"cluster": "", "machine": "", "secret": "", "created_us": 0, "sources": []}
    manifest = Manifest.of(Configuration.founding("epaxos", ["CA"]), None, cluster_version=12, **origin)
    _, _, stored, _, _ = encode(manifest, iter(()), iter([(Standing.APPLIED, logged)]))
    assert stored == bytes.fromhex("06 04000000 8ee93977 10") + len(BATCH.data).to_bytes(4, "little") + BATCH.data
    assert restored_key(BATCH.name) == b"er" + bytes.fromhex("0000000000000001 0000000000000005 00000000000003e8")


def test_applied_record_omits_the_field_of_a_position_that_the_last_release_lacks() -> None:
    """With it, a replica could not be downgraded once it has run a checkpoint."""
    notes = Notes(positions=[CheckpointPosition(1, 2, 3, 4, 5, 6, is_noted=True)])
    (record,) = ExecutedLog(Mock(get=lambda key: None), Mock(), 1).applied_records(1, [], [], notes).values()
    assert record == bytes.fromhex("88 01 80 80 a0 80 80 00 81 87 01 02 03 04 05 06 f5")
