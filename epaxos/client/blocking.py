"""Which commands may wait for an element. The replicas' parser decides, since a key may be named like an option."""

from epaxos.client.link import Word, to_bytes
from epaxos.command import Command
from epaxos.kv.parse.command_table import TABLE
from epaxos.kv.parse.commands import arity_fits
from epaxos.kv.parse.items import Blocking, Refused


def may_block(words: tuple[Word, ...]) -> bool:
    """For a command with the flag `blocking`: False if it reads streams without the option BLOCK.

    A command that this release cannot parse counts as blocking, since a later release may accept it.
    """
    parsed = _parse(words)
    return parsed is None or isinstance(parsed, Blocking | Refused)


def dollars(words: tuple[Word, ...]) -> dict[int, bytes]:
    """For an XREAD that may block, return the place of each id `$` among the words, with the key of its stream."""
    parsed = _parse(words)
    if not isinstance(parsed, Blocking):
        return {}
    first_id = len(words) - len(parsed.keys)
    return {at: key for at, key in enumerate(parsed.keys, first_id) if to_bytes(words[at]) == b"$"}


def _parse(words: tuple[Word, ...]) -> Command | Blocking | Refused | None:
    """Return None if the number of words is wrong."""
    args = [to_bytes(word) for word in words]
    spec = TABLE[args[0].lower()]
    assert spec.encode is not None
    return spec.encode(spec.op, spec.entry_flags, args) if arity_fits(spec.arity, len(args)) else None
