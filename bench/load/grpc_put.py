"""The `Put` of etcd over gRPC, with the part of HTTP/2 that it needs.

Requests are small, and the window of the load bounds their number, so the server's flow control never stops them. The
headers of replies are not decoded: a reply with a message is a success.
"""

from __future__ import annotations

from typing import Final

from epaxos.bench.load.closed_loop import VALUE, ClosedLoad, keys

WINDOW_MAX: Final = 512
"""The most commands in flight on a connection. More could exceed the 64 KiB of HTTP/2's first flow-control window."""

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_ACK = _END_STREAM = 0x1
_END_HEADERS: Final = 0x4
_HEAD_BYTES: Final = 9
_FRAME_BYTES_MAX: Final = 1 << 14


def _frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return len(body).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + body


def _text(text: bytes) -> bytes:
    return bytes((len(text),)) + text


def _field(tag: int, value: bytes) -> bytes:
    """Return a length-delimited field of a protocol buffer."""
    return bytes((tag << 3 | 2, len(value))) + value


_HELLO: Final = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    + _frame(_SETTINGS, 0, 0)
    + _frame(_WINDOW_UPDATE, 0, 0, ((1 << 31) - (1 << 16)).to_bytes(4, "big"))
)
"""The opening of a connection. It lets the server send 2 GiB, which is more than a run needs."""

_REQUEST_HEADERS: Final = (
    b"\x83\x86"  # POST, http
    + (b"\x04" + _text(b"/etcdserverpb.KV/Put"))
    + (b"\x01" + _text(b"127.0.0.1"))
    + (b"\x0f\x10" + _text(b"application/grpc"))
    + (b"\x00" + _text(b"te") + _text(b"trailers"))
)


class EtcdSpeech:
    """Puts on one connection: a `Speech` for `closed_loop.run`."""

    def __init__(self, number: int, load: ClosedLoad) -> None:
        if load.window > WINDOW_MAX:
            raise ValueError(f"{load.window} commands in flight on a connection to etcd: {WINDOW_MAX} at most")
        puts = [_field(1, key) + _field(2, VALUE) for key in keys(number, load)]
        self._bodies = [b"\0" + len(put).to_bytes(4, "big") + put for put in puts]
        self._heads = (
            _frame(_HEADERS, _END_HEADERS, 0, _REQUEST_HEADERS)[:5],
            _frame(_DATA, _END_STREAM, 0, self._bodies[0])[:5],
        )
        self._asked = 0
        self._rest = b""
        self._applied: set[int] = set()
        """The streams whose message has arrived, but not their end."""

    def ask(self, count: int) -> bytes:
        """As `Speech.ask`."""
        parts = [] if self._asked else [_HELLO]
        headers, data = self._heads
        for at in range(self._asked, self._asked + count):
            stream = (2 * at + 1).to_bytes(4, "big")
            parts += (headers, stream, _REQUEST_HEADERS, data, stream, self._bodies[at % len(self._bodies)])
        self._asked += count
        return b"".join(parts)

    def hear(self, data: bytes) -> tuple[int, list[str], bytes]:
        """As `Speech.hear`."""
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
                    errors.append("etcd refused a Put")
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                back += _frame(kind, _ACK, 0, data[at + _HEAD_BYTES : end] if kind == _PING else b"")
            elif kind == _GOAWAY:
                raise ValueError("etcd closed the connection")
            at = end
        self._rest = data[at:]
        return applied, errors, back
