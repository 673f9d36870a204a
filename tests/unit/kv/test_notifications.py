"""Connections that wait for a change of a key, at both versions of the machine."""

from typing import Any

import hiredis
import pytest

from epaxos.kv.keyspace.channels import CHANNEL, Bundle, Channels, Message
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
        self.calls = 0

    def on_message(self, message: Message) -> None:
        self.heard.append(message.args)
        self.calls += 1

    def on_bundle(self, bundle: Bundle) -> None:
        (reader := hiredis.Reader()).feed(bundle.encoded(2, ()))
        self.heard += map(tuple, iter(reader.gets, False))
        self.calls += 1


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


KEYS = [f"k{number}" for number in range(1_100)]


def subscribers_of(kv: Any, *removal: str) -> list[Subscriber]:
    """Return subscribers of several kinds, after a batch that flushes all `KEYS` or finds them expired."""
    ask(kv, T, *(f"set {key} 1" for key in KEYS), *(f"pexpire {key} 5" for key in KEYS if "flushall" not in removal))
    found = [Subscriber() for _ in range(5)]
    for name in b"__keyevent@0__:expired", b"__keyevent@0__:del", b"__keyevent@0__:set", b"news":
        kv.channels.listen(CHANNEL + name, found[0])
    for each, pattern in zip(found[1:], (b"__key*", b"__keyspace@0__:k1*", b"__keyspace@*__:k?7", b"*"), strict=True):
        kv.channels.listen_to_pattern(pattern, each)
    ask(kv, T + 10, *removal)
    return found


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("removal", ["flushall", f"del {' '.join(KEYS)}"], ids=["flush", "expiry"])
@pytest.mark.parametrize("then", [(), ("publish news over",), ("set k17 2", "del k17")])
def test_mass_removal_gives_the_same_messages_in_a_few_calls(version: Any, removal: str, then, monkeypatch) -> None:
    bundled = subscribers_of(version(), removal, *then)
    monkeypatch.setattr(Channels, "notify", lambda self, notes, is_removal, notify=Channels.notify: notify(self, notes))
    single = subscribers_of(version(), removal, *then)
    assert [each.heard for each in bundled] == [each.heard for each in single]
    assert single[0].calls >= len(KEYS) and max(each.calls for each in bundled) < 10
