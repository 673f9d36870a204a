"""PUBSUB: the subscribers at this replica, and at each peer to which it has a link.

Programs wait for as many answers to a message as `PUBSUB NUMSUB` has counted, as Socket.IO does. So each PUBSUB asks
the peers (`node/peers/polls.py`). Counts that the replicas announced to each other would be out of date.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeGuard

from epaxos.command import LAST_VERSION
from epaxos.errors import Rejected
from epaxos.kv import replies
from epaxos.kv.commands.operations import pack_args, unpack_args
from epaxos.kv.keyspace.budget import Budget
from epaxos.kv.keyspace.channels import CHANNEL, SHARD, Channels
from epaxos.kv.keyspace.glob import matching
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.keyspace.refusal import Refusal
from epaxos.kv.parse.items import Local
from epaxos.kv.server.context import Answer, Context
from epaxos.kv.server.permissions import may_hear
from epaxos.node.config.security import UserConfig
from epaxos.node.peers.polls import Polls

_NAMING: Final = {b"channels": CHANNEL, b"shardchannels": SHARD}
_COUNTING: Final = {b"numsub": CHANNEL, b"shardnumsub": SHARD}
"""Each subcommand, and the prefix of the keys of its channels."""
_SUBCOMMANDS: Final = (*_NAMING, *_COUNTING, b"numpat")


def is_poll(item: object) -> TypeGuard[Local]:
    """True for a well-formed PUBSUB that asks about subscribers."""
    if type(item) is not Local or len(item.args) < 2 or item.args[0].lower() != b"pubsub":
        return False
    subcommand = item.args[1].lower()
    return subcommand in _COUNTING or (subcommand in _SUBCOMMANDS and len(item.args) <= 2 + (subcommand in _NAMING))


def ask(polls: Polls, context: Context, deadline_us: int, on_reply: Callable[[bytes], None]) -> None:
    """Pass the reply to a PUBSUB to `on_reply`, once the peers have answered."""
    words = context.args[1:]
    user = context.client.user
    try:
        found = _count(context.server.channels, words)
    except Refusal as refusal:
        on_reply(refusal.reply)
        return

    def on_end(answers: list[bytes] | Rejected) -> None:
        if isinstance(answers, Rejected):
            on_reply(replies.failure(answers))
            return
        for answer in answers:
            pairs = unpack_args(answer) or []
            found.update({name: parse_i64(count) or 0 for name, count in zip(pairs[::2], pairs[1::2], strict=False)})
        on_reply(_reply(words, found, user))

    polls.ask(pack_args(words), deadline_us, on_end)


def answer_peer(channels: Channels, question: bytes) -> bytes | None:
    """See `Polls.answer`."""
    try:
        found = _count(channels, unpack_args(question) or [b""])
    except Refusal:
        return None
    return pack_args([word for name, count in found.items() if count for word in (name, b"%d" % count)])


def _count(channels: Channels, words: Sequence[bytes]) -> Counter[bytes]:
    """Return this replica's part of the reply. Raises Refusal over the budget."""
    subcommand = words[0].lower()
    if subcommand in _COUNTING:
        return Counter({name: channels.count(_COUNTING[subcommand] + name) for name in words[1:]})
    if subcommand in _NAMING:
        budget = Budget(LAST_VERSION)
        pattern = words[1] if len(words) > 1 else b"*"
        return Counter(budget.reply(matching(budget, pattern, channels.names(_NAMING[subcommand]))))
    return Counter(channels.patterns())


def _reply(words: Sequence[bytes], found: Counter[bytes], user: UserConfig | None) -> bytes:
    subcommand = words[0].lower()
    if subcommand in _COUNTING:
        return replies.array(each for name in words[1:] for each in (replies.bulk(name), replies.integer(found[name])))
    if subcommand in _NAMING:
        return replies.array(replies.bulk(name) for name in found if may_hear(user, name))
    return replies.integer(len(found))


def _answer_alone(context: Context) -> bytes:
    """Answer a malformed PUBSUB, or any at a gateway without peers."""
    if not is_poll(Local(list(context.args))):
        text = b"ERR unknown subcommand or wrong number of arguments for '%b'. Try PUBSUB HELP."
        return replies.error(text % context.args[1])
    try:
        return _reply(context.args[1:], _count(context.server.channels, context.args[1:]), context.client.user)
    except Refusal as refusal:
        return refusal.reply


ANSWERS: Final[Mapping[bytes, Answer]] = {b"pubsub|" + subcommand: _answer_alone for subcommand in _SUBCOMMANDS}
"""The answers of PUBSUB, as in `local.py`."""
