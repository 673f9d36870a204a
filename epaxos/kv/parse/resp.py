"""The parser of the Redis protocol: bytes in, packed commands and other items out.

`Parser` is the compiled version (`ext/resp.pyx`) if it was built. That one packs plain commands without a Python object
for any of them.

A parser keeps an incomplete command and continues where it stopped, so it looks at no byte twice. Of a command over a
limit it drops the bytes as they arrive, and refuses the command at its end. So its memory is bounded, the client can
read the reason, and the connection continues.
"""

from __future__ import annotations

from typing import Final

from epaxos.accel import choose
from epaxos.command import MAX_ENTRIES, MAX_KEY_BYTES, PACKED_HEADER, Command
from epaxos.errors import Rejected
from epaxos.kv import replies
from epaxos.kv.keyspace.numbers import parse_i64
from epaxos.kv.parse.commands import packed_bytes, plan
from epaxos.kv.parse.inline import split_inline
from epaxos.kv.parse.items import Blocking, Broken, Foreign, Item, Local, Packed, ParseLimits, Refused
from epaxos.packing import SECRET_BYTES, pack_commands

LINE_BYTES: Final = 64 * 1024
"""The longest line of an inline command or of a length."""

MAX_ARGS: Final = (1 << 31) - 1
"""The most words that a command may announce. `command_bytes` bounds the words that it can have."""

MAX_BULK_BYTES: Final = 1 << 29
"""The longest word that a client may announce. As in Redis, a longer one is a breach of the protocol."""

STRANGER_ARGS: Final = 10
STRANGER_BULK_BYTES: Final = 16 * 1024
"""The limits of a command before the client has shown the password, as in Redis."""


def command_bytes(limits: ParseLimits) -> int:
    """Return the largest size of a command on the wire. A command that fits a packed buffer is smaller, however it is
    framed."""
    return 2 * limits.packed_bytes


def bulk_bytes(limits: ParseLimits) -> int:
    """Return the length of the longest word. It leaves room for a key over `key_bytes`, whose refusal names it."""
    return max(limits.value_bytes, MAX_KEY_BYTES)


def broken(why: bytes) -> Broken:
    """Return the item for a breach of the protocol, in the words of Redis."""
    return Broken(replies.error(b"ERR Protocol error: " + why))


def oversized(name: bytes, size: int, limits: ParseLimits) -> Refused:
    """Return the reply to a command that a word of `size` bytes makes too large."""
    if size > bulk_bytes(limits):
        detail = f"a value of {size} bytes, {limits.value_bytes} are allowed"
    else:
        detail = f"a command of more than {command_bytes(limits)} bytes on the wire"
    return Refused(replies.failure(Rejected("too_large", detail)), fatal=True, is_watch=name.lower() == b"watch")


def halts(outcome: Command | Item) -> bool:
    """True if the parser must pause after this item: the next one needs other limits, or is ignored."""
    return isinstance(outcome, Foreign) or (isinstance(outcome, Local) and outcome.args[0].lower() in _HALTING)


_HALTING: Final = frozenset({b"auth", b"hello", b"reset"}) | {
    arg + b"subscribe" for arg in (b"", b"un", b"p", b"pun", b"s", b"sun")
}


class _Packer:
    """Gathers consecutive replicated commands into packed buffers, between the other items."""

    def __init__(self, secret: bytes, limits: ParseLimits) -> None:
        self.items: list[Item] = []
        self._secret = secret
        self._limits = limits
        self._clear()

    def _clear(self) -> None:
        self._commands: list[Command] = []
        self._entries = 0
        self._bytes = PACKED_HEADER.size

    def add(self, outcome: Command | Blocking | Local | Refused | Broken | Foreign) -> None:
        """Add the next item."""
        if isinstance(outcome, Blocking | Local | Refused | Broken | Foreign):
            self.flush()
            self.items.append(outcome)
            return
        size = packed_bytes(outcome)
        if self._bytes + size > self._limits.packed_bytes or self._entries + len(outcome) > MAX_ENTRIES:
            self.flush()
        self._commands.append(outcome)
        self._entries += len(outcome)
        self._bytes += size
        if len(self._commands) == self._limits.packed_commands:
            self.flush()

    def flush(self) -> None:
        """Close the current run."""
        if self._commands:
            self.items.append(Packed(pack_commands(self._secret, self._commands), len(self._commands)))
            self._clear()


class PyParser:
    """The parser of one connection."""

    def __init__(self, secret: bytes) -> None:
        """`secret` keys the hash of keys. Raises ValueError if its length is not `SECRET_BYTES`."""
        if len(secret) != SECRET_BYTES:
            raise ValueError(f"the secret has {len(secret)} bytes, not {SECRET_BYTES}")
        self._secret = secret
        self._buffer = bytearray()
        """The bytes that are not in an item yet."""
        self._at = 0
        """The position in the buffer up to which the current command is parsed."""
        self._looked = 0
        """The position in the buffer up to which the current line has no end."""
        self._args: list[bytes] = []
        self._announced: int | None = None
        """The number of words of the current command, or None before it is known."""
        self._oversized: Refused | None = None
        """The reply to the current command if it exceeds a limit."""
        self._args_left = 0
        """The number of words after the current one that such a command still has."""
        self._bytes_left = 0
        """The number of bytes that the current word of such a command still has."""

    @property
    def held(self) -> int:
        """The number of bytes that are not in an item yet."""
        return len(self._buffer)

    def feed(self, data: bytes, limits: ParseLimits) -> list[Item]:
        """Take bytes and return the items that are complete, up to a breach of the protocol.

        The last item may be one that `halts`. Call this again for the rest, with the limits that hold then.
        """
        self._buffer += data
        packer = _Packer(self._secret, limits)
        begin = 0
        while begin < len(self._buffer):
            args: list[bytes] | Refused | Broken | None = None
            if self._oversized is None:
                args = self._multibulk(begin, limits) if self._buffer[begin] == ord("*") else self._inline()
            if self._oversized is not None:
                args = self._pass_over(limits)
                begin = self._at
            if args is None:
                break
            if isinstance(args, Broken):
                packer.add(args)
                break
            begin = self._at
            self._args, self._announced = [], None
            if isinstance(args, Refused):
                packer.add(args)
            elif args:
                outcome = plan(args, limits)
                packer.add(outcome)
                if halts(outcome):
                    break
        packer.flush()
        del self._buffer[:begin]
        self._at -= begin
        self._looked -= begin
        return packer.items

    def _inline(self) -> list[bytes] | Broken | None:
        """Return the words of a line, or None if it has not ended yet."""
        end = self._find(b"\n")
        if end < 0:
            return broken(b"too big inline request") if self._exceeds_a_line() else None
        args = split_inline(bytes(self._buffer[self._at : end]).removesuffix(b"\r"))
        if args is None:
            return broken(b"unbalanced quotes in request")
        self._at = end + 1
        return args

    def _multibulk(self, begin: int, limits: ParseLimits) -> list[bytes] | Broken | None:
        """Return the words of an array of bulk strings, or None if it is not complete."""
        if self._announced is None:
            line = self._line(b"too big mbulk count string")
            if line is None or isinstance(line, Broken):
                return line
            text, self._at = line
            count = parse_i64(text)
            if count is None or count > MAX_ARGS:
                self._at = begin
                return broken(b"invalid multibulk length")
            if limits.stranger and count > STRANGER_ARGS:
                return broken(b"unauthenticated multibulk length")
            self._announced = count
        while len(self._args) < self._announced:
            bulk = self._bulk(limits)
            if bulk is None or isinstance(bulk, Broken):
                return bulk
            size, at = bulk
            if size > bulk_bytes(limits) or at + size + 2 - begin > command_bytes(limits):
                self._oversized = oversized(self._args[0] if self._args else b"", size, limits)
                self._args_left, self._bytes_left, self._at = self._announced - len(self._args) - 1, size + 2, at
                return None
            if at + size + 2 > len(self._buffer):
                return None
            self._args.append(bytes(self._buffer[at : at + size]))
            self._at = at + size + 2
        return self._args

    def _pass_over(self, limits: ParseLimits) -> Refused | Broken | None:
        """Drop the bytes of a command that exceeds a limit. Return its reply if it has ended, else None."""
        while True:
            dropped = min(self._bytes_left, len(self._buffer) - self._at)
            self._at += dropped
            self._bytes_left -= dropped
            if self._bytes_left:
                return None
            if not self._args_left:
                reply, self._oversized = self._oversized, None
                return reply
            bulk = self._bulk(limits)
            if bulk is None or isinstance(bulk, Broken):
                return bulk
            self._args_left -= 1
            self._bytes_left, self._at = bulk[0] + 2, bulk[1]

    def _bulk(self, limits: ParseLimits) -> tuple[int, int] | Broken | None:
        """Return (size, position) of the current word, or None if the line with its size has not ended yet."""
        line = self._line(b"too big bulk count string")
        if line is None or isinstance(line, Broken):
            return line
        if self._buffer[self._at] != ord("$"):
            return broken(b"expected '$', got '%c'" % self._buffer[self._at])
        size = parse_i64(line[0])
        if size is None or not 0 <= size <= MAX_BULK_BYTES:
            return broken(b"invalid bulk length")
        if limits.stranger and size > STRANGER_BULK_BYTES:
            return broken(b"unauthenticated bulk length")
        return size, line[1]

    def _line(self, too_big: bytes) -> tuple[bytes, int] | Broken | None:
        """Return (current line without its first byte, position of the next line), or None if it has not ended yet.

        As in Redis, a line ends with a carriage return and any one byte.
        """
        end = self._find(b"\r")
        if end < 0:
            return broken(too_big) if self._exceeds_a_line() else None
        return None if end + 2 > len(self._buffer) else (bytes(self._buffer[self._at + 1 : end]), end + 2)

    def _find(self, mark: bytes) -> int:
        """Return the position of the end of the current line, or -1 if it has not arrived."""
        limit = self._at + LINE_BYTES + 1
        end = self._buffer.find(mark, max(self._at, self._looked), limit)
        self._looked = min(len(self._buffer), limit) if end < 0 else end
        return end

    def _exceeds_a_line(self) -> bool:
        return len(self._buffer) - self._at > LINE_BYTES


Parser = choose("resp", "Parser", PyParser)
"""The version in use."""
