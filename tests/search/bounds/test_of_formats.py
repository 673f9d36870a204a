"""Both sides of the bounds on messages, records and settings that no seed reaches."""

import hiredis
import pytest
import trio.testing

from epaxos import messages
from epaxos.client import login
from epaxos.command import Entry
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.leases import writes
from epaxos.errors import ConfigError, ProtocolError
from epaxos.ids import InstanceId
from epaxos.machines import marks
from epaxos.net import frames
from epaxos.node.config import Config
from epaxos.node.config.security import Secret
from epaxos.node.peers import hello
from epaxos.protocols.epaxos.messages import ValidateOK
from epaxos.storage import records
from tests.support.sources import interpreted


def test_a_packed_buffer_is_bounded(monkeypatch):
    packing = interpreted("packing")
    small, large = (packing.pack_commands(bytes(16), [(Entry(1, 0, b"k", bytes(size)),)]) for size in (100, 101))
    monkeypatch.setattr(packing, "MAX_PACKED_BYTES", len(small))
    assert packing.check_frame(small) == 1
    with pytest.raises(ProtocolError, match="at most"):
        packing.check_frame(large)


def validated(count):
    invalidator = messages.Invalidator(InstanceId(0, 1, 0), True)
    return ValidateOK(id=invalidator.id, ballot=1, invalid=(invalidator,) * count)


def test_a_message_names_a_bounded_number_of_invalidators():
    assert len(messages.decode(*messages.encode(validated(messages.MAX_INVALID)), 3).invalid) == messages.MAX_INVALID
    with pytest.raises(ProtocolError, match="invalid"):
        messages.decode(*messages.encode(validated(messages.MAX_INVALID + 1)), 3)


def test_a_header_that_no_frame_can_hold_is_not_sent():
    assert frames.encode_frame(validated(1))
    with pytest.raises(ValueError, match="needs a header"):
        frames.encode_frame(validated(messages.MAX_HEADER_BYTES // 4))


def test_a_hello_and_its_verdict_are_bounded():
    assert hello.body_length(hello.PREFIX.pack(hello.MAGIC, 1, 1, hello.MAX_BODY_BYTES)) == hello.MAX_BODY_BYTES
    with pytest.raises(ProtocolError, match="at most"):
        hello.body_length(hello.PREFIX.pack(hello.MAGIC, 1, 1, hello.MAX_BODY_BYTES + 1))
    assert hello.encode_verdict("no").endswith(b"no")
    assert hello.encode_verdict("x" * 600) == hello.encode_verdict("x" * hello.MAX_TEXT_BYTES)


def test_a_message_names_a_bounded_number_of_writes():
    name = bytes(writes._NAME.size)
    assert len(writes.unpack_names(name * 2, 3)) == 2
    assert len(writes.unpack_names(name * (writes.NAMES_MAX + 1), 3)) == writes.NAMES_MAX


def test_a_configuration_is_bounded():
    before = Configuration.founding("raft", ["A", "B", "C"])
    assert not before.successor().refusal_reason(before)
    assert "is larger than" in before.successor(options=bytes(32_768)).refusal_reason(before)


def test_the_key_of_a_record_is_bounded():
    records.check_key(bytes(records.KEY_BYTES_MAX))
    with pytest.raises(ValueError, match="512 bytes"):
        records.check_key(bytes(records.KEY_BYTES_MAX + 1))


def test_the_prefixes_of_a_user_are_bounded(cluster_text):
    def parse(prefixes):
        user = f'[[user]]\nname = "ann"\nrole = "read"\npassword = "word"\nprefixes = {prefixes!r}\n'
        return Config.parse('password = "other"\n' + cluster_text(1) + user)

    assert len(parse([f"{number:0256}" for number in range(64)]).users[0].prefixes) == 64
    for prefixes in ["p" * 257], [str(number) for number in range(65)]:
        with pytest.raises(ConfigError, match="prefixes"):
            parse(prefixes)


def test_a_secret_is_bounded(tmp_path):
    (path := tmp_path / "secret").write_bytes(b"s" * 4_096)
    assert Secret(file=path).value == b"s" * 4_096
    path.write_bytes(b"s" * 4_097)
    with pytest.raises(ConfigError, match="4096"):
        _ = Secret(file=path).value


@pytest.mark.trio
async def test_a_client_gives_up_on_an_endless_reply_to_its_login(monkeypatch):
    monkeypatch.setattr(login, "_REPLY_BYTES_MAX", 100)
    client, server = trio.testing.memory_stream_pair()
    await server.send_all(b"$1000\r\n" + bytes(200))
    with pytest.raises(hiredis.ProtocolError, match="too long"):
        await login._ask(client, b"PING\r\n", commands=1)


def test_the_address_in_a_hello_is_bounded():
    def sent(address):
        own = hello.Hello(
            cluster="shop",
            replica=0,
            name="CA",
            disk="d" * 32,
            incarnation=1,
            n=3,
            protocol="raft",
            secret=hello.fingerprint(b"secret"),
            address=address,
        )
        data = hello.encode_hello(own)
        return hello.decode_hello(data[: hello.PREFIX.size], data[hello.PREFIX.size :])

    assert sent("a" * 300).address == "a" * 300
    with pytest.raises(ProtocolError, match="address"):
        sent("a" * 301)


def test_a_step_of_a_view_ends_with_the_chunk_that_fills_it():
    chunks = iter([bytes(10_000)] * 3)
    assert [len(marks._next_step(chunks)) for _ in range(3)] == [2, 1, 0]
