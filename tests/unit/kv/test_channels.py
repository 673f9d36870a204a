"""Publish and subscribe at both versions of the machine: who hears what, and a state that knows nothing of it."""

from typing import Any

import pytest

from epaxos.command import READ, WHOLE, Command, Entry
from epaxos.errors import MachineError
from epaxos.kv.commands.operations import pack_args
from epaxos.kv.keyspace.channels import CHANNEL, SHARD, Message
from epaxos.kv.keyspace.codes import Op
from tests.support.kv import Machine, ask, batch, both, command


class Ear:
    """A listener."""

    def __init__(self) -> None:
        self.heard: list[Message] = []

    def on_message(self, message: Message) -> None:
        self.heard.append(message)

    @property
    def words(self) -> list[bytes]:
        """What was heard, a line a message."""
        return [b" ".join(message.args) for message in self.heard]


def subscribe(token: bytes, *names: bytes) -> Command:
    payload = pack_args([token])
    if not names:
        return (Entry(Op.SUBSCRIBE, READ | WHOLE, b"", payload),)
    return tuple(Entry(Op.SUBSCRIBE, READ, CHANNEL + name, b"" if i else payload) for i, name in enumerate(names))


@both
def test_a_message_reaches_its_channel_and_the_patterns_that_match(machine: Machine) -> None:
    kv, ear, other, every = machine(), Ear(), Ear(), Ear()
    kv.channels.listen(CHANNEL + b"news", ear)
    kv.channels.listen(SHARD + b"news", other)
    kv.channels.listen_to_pattern(b"n*", every)
    kv.channels.listen_to_pattern(b"*x", every)
    assert ask(kv, "publish news a", "spublish news b", "publish nix c", "publish old d") == [b":0\r\n"] * 4
    assert ear.words == [b"message news a"]
    assert other.words == [b"smessage news b"]
    assert every.words == [b"pmessage n* news a", b"pmessage n* nix c", b"pmessage *x nix c"]


@both
def test_the_reply_and_the_state_do_not_depend_on_who_listens(machine: Machine) -> None:
    alone, heard = machine(), machine()
    heard.channels.listen(CHANNEL + b"news", Ear())
    texts = ("set k v", "publish news a", "get k")
    assert ask(alone, *texts) == ask(heard, *texts)
    assert alone.digest() == heard.digest()
    assert len(alone) == 1, "a channel is not a key"


@both
def test_a_subscription_begins_where_its_command_stands(machine: Machine) -> None:
    kv, ear = machine(), Ear()
    for token in (b"mine", b"gone"):
        kv.channels.expect(token, lambda reached: kv.channels.listen(CHANNEL + b"news", ear))
    kv.channels.forget(b"gone")
    before, after = command("publish news before"), command("publish news after")
    mine, others = subscribe(b"mine", b"old", b"news"), subscribe(b"of another replica")
    assert kv.apply_batch(batch(others, before, subscribe(b"gone", b"news"), mine, after), [5]) == [
        b"+OK\r\n:0\r\n+OK\r\n+OK\r\n:0\r\n"
    ]
    assert ear.words == [b"message news after"]


@both
def test_the_replica_of_the_publisher_counts_who_listened_when_the_message_came(machine: Machine) -> None:
    kv, counts = machine(), []
    channels = kv.channels
    channels.expect(b"begin", lambda reached: channels.listen(CHANNEL + b"news", Ear()))
    channels.listen_to_pattern(b"*", Ear())
    tells = []
    for token in (b"1", b"2"):
        channels.expect(token, counts.append)
        tells.append((Entry(Op.TELL, 0, CHANNEL + b"news", pack_args([b"a", token])),))
    kv.apply_batch(batch(tells[0], subscribe(b"begin", b"news"), tells[1]), [])
    assert counts == [1, 2]


@both
def test_who_leaves_hears_nothing_and_leaves_nothing(machine: Machine) -> None:
    kv, ear, other = machine(), Ear(), Ear()
    channels = kv.channels
    for each in (ear, other):
        channels.listen(CHANNEL + b"news", each)
        channels.listen_to_pattern(b"*", each)
    channels.leave(CHANNEL + b"news", ear)
    channels.leave_pattern(b"*", ear)
    channels.leave(CHANNEL + b"never", ear)
    channels.leave_pattern(b"never", ear)
    ask(kv, "publish news a")
    assert (len(ear.heard), len(other.heard)) == (0, 2)
    channels.leave(CHANNEL + b"news", other)
    channels.leave_pattern(b"*", other)
    assert (channels.names(CHANNEL), channels.count_patterns()) == ([], 0)


@both
def test_who_leaves_while_a_message_is_told_disturbs_nobody(machine: Machine) -> None:
    kv, other = machine(), Ear()

    class Leaver(Ear):
        def on_message(self, message: Message) -> None:
            super().on_message(message)
            kv.channels.leave(CHANNEL + b"news", self)
            kv.channels.leave_pattern(b"*", self)

    leaver = Leaver()
    for each in (leaver, other):
        kv.channels.listen(CHANNEL + b"news", each)
        kv.channels.listen_to_pattern(b"*", each)
    ask(kv, "publish news a", "publish news b")
    assert (leaver.words, len(other.heard)) == ([b"message news a"], 4)


@both
def test_a_message_is_encoded_once_for_all_who_speak_alike(machine: Machine) -> None:
    kv, ears = machine(), [Ear() for _ in range(3)]
    for ear in ears:
        kv.channels.listen(CHANNEL + b"news", ear)
    ask(kv, "publish news a")
    first, *others = [ear.heard[0].encoded(2) for ear in ears]
    assert first == b"*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\na\r\n"
    assert all(other is first for other in others)
    assert ears[0].heard[0].encoded(3) == b">" + first[1:]


@both
@pytest.mark.parametrize("name", [b"news", b"\0channel", b""])
def test_a_channel_of_an_unknown_kind_stops_the_replica(machine: Machine, name: bytes) -> None:
    kv: Any = machine()
    with pytest.raises(MachineError, match="newer release"):
        kv.apply_batch(batch((Entry(Op.PUBLISH, 0, name, pack_args([b"a"])),)), [])
