"""Connections that wait for a change of a key, at both versions of the machine."""

from __future__ import annotations

from typing import Any

import pytest

from epaxos.kv.keyspace.channels import CHANNEL, Message
from tests.support.kv import VERSIONS
from tests.support.kv_timed import T, ask


@pytest.mark.parametrize("version", VERSIONS)
def test_a_listener_hears_of_its_keys_only(version: Any) -> None:
    kv, heard = version(), []
    hear = heard.append
    kv.notifications.listen([b"a", b"b"], hear)
    ask(kv, T, "set a 1", "set c 1", "rpush b x", "incr a", "get a", "del a", "del a", "lpop b")
    assert heard == [b"a", b"b", b"a", b"a", b"b"]


@pytest.mark.parametrize("version", VERSIONS)
def test_a_key_that_ends_is_notifications(version: Any) -> None:
    kv, heard = version(), []
    ask(kv, T, "set a 1", "pexpire a 5")
    kv.notifications.listen([b"a"], heard.append)
    ask(kv, T + 10, "setnx a 2")
    assert heard == [b"a", b"a"]


@pytest.mark.parametrize("version", VERSIONS)
def test_who_has_left_hears_nothing(version: Any) -> None:
    kv, heard, others = version(), [], []
    hear, other = heard.append, others.append
    kv.notifications.listen([b"a"], hear)
    kv.notifications.listen([b"a"], other)
    kv.notifications.leave([b"a", b"never"], hear)
    ask(kv, T, "set a 1")
    assert (heard, others) == ([], [b"a"])
    kv.notifications.leave([b"a"], other)
    assert kv.notifications.waiting == {}


class Subscriber:
    """Keeps the words of its messages."""

    def __init__(self) -> None:
        self.heard: list[tuple[bytes, ...]] = []

    def on_message(self, message: Message) -> None:
        self.heard.append(message.args)


@pytest.mark.parametrize("version", VERSIONS)
def test_subscribers_hear_of_changes_of_keys(version: Any) -> None:
    kv, of_key, of_event, everything = version(), Subscriber(), Subscriber(), Subscriber()
    ask(kv, T, "set early 1")
    kv.channels.listen(CHANNEL + b"__keyspace@0__:a", of_key)
    kv.channels.listen_to_pattern(b"__keyevent@0__:*", of_event)
    kv.channels.listen_to_pattern(b"*", everything)
    ask(kv, T, "set a 1", "get a", "incrby a 2", "hset h f v", "del a", "del a", "setnx a 1", "pexpire a 5")
    ask(kv, T + 10, "append a x", "rename a b", "flushall")
    events = [b"set", b"incrby", b"del", b"set", b"expire", b"expired", b"append", b"del"]
    assert of_key.heard == [(b"message", b"__keyspace@0__:a", event) for event in events]
    assert [(words[2].removeprefix(b"__keyevent@0__:"), words[3]) for words in of_event.heard] == [
        *((event, b"a") for event in events[:2]),
        (b"hset", b"h"),
        *((event, b"a") for event in events[2:]),
        (b"rename_to", b"b"),
        *((b"del", key) for key in (b"early", b"h", b"b")),
    ]
    assert everything.heard == []


@pytest.mark.parametrize("version", VERSIONS)
def test_who_follows_no_key_any_more_hears_nothing(version: Any) -> None:
    kv, subscriber = version(), Subscriber()
    kv.channels.listen_to_pattern(b"__key*", subscriber)
    kv.channels.listen(CHANNEL + b"__keyevent@0__:set", subscriber)
    kv.channels.leave_pattern(b"__key*", subscriber)
    kv.channels.leave(CHANNEL + b"__keyevent@0__:set", subscriber)
    ask(kv, T, "set a 1")
    assert subscriber.heard == [] and kv.channels.followed == {}
