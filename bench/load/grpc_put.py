"""The `Put`, `Range` and `Txn` of etcd over gRPC, with the part of HTTP/2 that they need.

The headers of replies are not decoded: a reply with a message is a success.
"""

import struct
from collections.abc import Sequence
from typing import Final

from epaxos.bench.load.closed_loop import GET, ClosedLoad, keys
from epaxos.bench.load.values import random_values

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_ACK = _END_STREAM = 0x1
_END_HEADERS: Final = 0x4
_HEAD_BYTES: Final = 9
_FRAME_BYTES_MAX: Final = 1 << 14
_FIRST_WINDOW: Final = 0xFFFF
_INITIAL_WINDOW_SIZE: Final = 4
"""The number of that setting."""


def _frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return len(body).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + body


def _text(text: bytes) -> bytes:
    return bytes((len(text),)) + text


def _field(tag: int, value: bytes) -> bytes:
    """Return a length-delimited field of a protocol buffer."""
    head, size = [tag << 3 | 2], len(value)
    while size > 0x7F:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes((*head, size)) + value


_HELLO: Final = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    + _frame(_SETTINGS, 0, 0, struct.pack(">HI", _INITIAL_WINDOW_SIZE, 1 << 24))
    + _frame(_WINDOW_UPDATE, 0, 0, ((1 << 31) - (1 << 16)).to_bytes(4, "big"))
)
"""The opening of a connection. It lets the server send 2 GiB, which is more than a run needs."""


def _headers(method: bytes) -> bytes:
    return (
        b"\x83\x86"  # POST, http
        + (b"\x04" + _text(b"/etcdserverpb.KV/" + method))
        + (b"\x01" + _text(b"127.0.0.1"))
        + (b"\x0f\x10" + _text(b"application/grpc"))
        + (b"\x00" + _text(b"te") + _text(b"trailers"))
    )


def _message(request: bytes) -> bytes:
    return b"\0" + len(request).to_bytes(4, "big") + request


class _Calls:
    """The calls on one connection."""

    def __init__(self) -> None:
        self._asked = 0
        self._rest = b""
        self._window = self._stream_window = _FIRST_WINDOW
        self._unsent: dict[int, tuple[bytes, int]] = {}
        """stream -> the rest of its request, and the used part of its flow-control window."""
        self._applied: set[int] = set()
        """The streams whose message has arrived, but not their end."""

    def _call(self, headers: bytes, bodies: Sequence[bytes], count: int) -> bytes:
        parts = [] if self._asked else [_HELLO]
        for at in range(self._asked, self._asked + count):
            parts.append(_frame(_HEADERS, _END_HEADERS, 2 * at + 1, headers))
            self._unsent[2 * at + 1] = bodies[at % len(bodies)], 0
        self._asked += count
        return b"".join(parts) + self._bodies_that_fit()

    def _bodies_that_fit(self) -> bytes:
        parts = []
        while self._unsent:
            stream, (rest, used) = next(iter(self._unsent.items()))
            size = min(len(rest), self._window, self._stream_window - used, _FRAME_BYTES_MAX)
            if size <= 0:
                break
            self._window -= size
            parts.append(_frame(_DATA, _END_STREAM if size == len(rest) else 0, stream, rest[:size]))
            self._unsent[stream] = rest[size:], used + size
            if size == len(rest):
                del self._unsent[stream]
        return b"".join(parts)

    def on_data(self, data: bytes) -> tuple[int, list[str], bytes]:
        """As `Speech.on_data`."""
        data = self._rest + data
        at, applied, errors, back = 0, 0, list[str](), b""
        while len(data) - at >= _HEAD_BYTES:
            size_bytes = int.from_bytes(data[at : at + 3], "big")
            if size_bytes > _FRAME_BYTES_MAX:
                raise ValueError("not HTTP/2")
            end = at + _HEAD_BYTES + size_bytes
            if end > len(data):
                break
            kind, flags, stream = data[at + 3], data[at + 4], int.from_bytes(data[at + 5 : at + 9], "big")
            if kind == _DATA and size_bytes:
                self._applied.add(stream)
            if kind == _RESET or (kind in (_DATA, _HEADERS) and flags & _END_STREAM):
                if stream in self._applied:
                    self._applied.discard(stream)
                    applied += 1
                else:
                    errors.append("etcd refused a request")
            elif kind > _RESET and not flags & _ACK:
                back += self._control(kind, stream, data[at + _HEAD_BYTES : end])
            at = end
        self._rest = data[at:]
        return applied, errors, back + self._bodies_that_fit()

    def _control(self, kind: int, stream: int, body: bytes) -> bytes:
        """Take a frame about the connection, and return its acknowledgement."""
        if kind == _GOAWAY:
            raise ValueError("etcd closed the connection")
        if kind == _SETTINGS:
            self._stream_window = dict(struct.iter_unpack(">HI", body)).get(_INITIAL_WINDOW_SIZE, self._stream_window)
            return _frame(kind, _ACK, 0)
        if kind == _WINDOW_UPDATE and not stream:
            self._window += int.from_bytes(body, "big")
        elif kind == _WINDOW_UPDATE and stream in self._unsent:
            rest, used = self._unsent[stream]
            self._unsent[stream] = rest, used - int.from_bytes(body, "big")
        return _frame(kind, _ACK, 0, body) if kind == _PING else b""


class EtcdSpeech(_Calls):
    """Puts or linearizable reads on one connection: a `Speech` for `closed_loop.run`."""

    def __init__(self, number: int, load: ClosedLoad) -> None:
        super().__init__()
        is_read = load.command == GET
        values = random_values(load.value_bytes)
        self._bodies = [
            _message(_field(1, key) + (b"" if is_read else _field(2, next(values)))) for key in keys(number, load)
        ]
        self._headers = _headers(b"Range" if is_read else b"Put")

    def ask(self, count: int) -> bytes:
        """As `Speech.ask`."""
        return self._call(self._headers, self._bodies, count)


class EtcdDialect(_Calls):
    """A `Dialect` for `open_loop.run`. A command with several keys is a transaction without conditions."""

    def ask(self, keys: Sequence[bytes], value: bytes | None) -> bytes:
        """As `Dialect.ask`."""
        method, tag, rest = (b"Range", 1, b"") if value is None else (b"Put", 2, _field(2, value))
        requests = [_field(1, key) + rest for key in keys]
        if len(keys) > 1:
            method, requests = b"Txn", [_field(2, _field(tag, each)) for each in requests]
        return self._call(_headers(method), [_message(b"".join(requests))], 1)
