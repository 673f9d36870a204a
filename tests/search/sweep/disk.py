"""Real files on a disk that fails at a chosen system call, and that knows what a power cut would leave of them.

`intercept.c` hands it the calls. It carries them out, except for syncs: those it only notes. It follows Linux:

- A written page may reach the disk at any time, and has reached it after a sync of its file.
- A new or changed name has reached the disk after a sync of its directory.
- After a failed sync the written pages can still be read, but never reach the disk. Each descriptor that was open
  learns of that failure once.
- A killed process leaves its pages to the next one, so a later power cut can still lose them.
"""

import contextlib
import ctypes
import errno
import os
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

PAGE_BYTES = 4096
CRASHES = ("kill", "power cut")
FAULTS = (*CRASHES, "error", "full", "interrupted")
"""`error` is one EIO. `full` lasts until it is cleared, and refuses even an overwrite, as a copy-on-write file system
does. `interrupted` is EINTR or a short write, after which the caller must go on."""

_HOOK = ctypes.CFUNCTYPE(ctypes.c_long, ctypes.c_char_p, *[ctypes.c_long] * 4)
_LIBRARY = ctypes.CDLL(None)


@dataclass
class File:
    cached: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    dirty: set[int] = field(default_factory=set)
    """The offsets of the pages that the next sync writes."""
    errors: list[int] = field(default_factory=list)
    """The error numbers of the failed syncs."""

    def write(self, offset: int, data: bytes) -> set[int]:
        """Change the cached pages, and return their offsets."""
        _resize(self.cached, max(len(self.cached), offset + len(data)))
        self.cached[offset : offset + len(data)] = data
        pages = set(range(offset - offset % PAGE_BYTES, offset + len(data), PAGE_BYTES))
        self.dirty |= pages
        return pages

    def sync(self, pages: set[int]) -> None:
        _resize(self.durable, len(self.cached))
        for at in pages:
            self.durable[at : at + PAGE_BYTES] = self.cached[at : at + PAGE_BYTES]
        self.dirty = self.dirty - pages

    def cut_power(self, rng: Random) -> None:
        share, sizes = rng.choice((0, 0, 0.5, 0.9, 1)), sorted((len(self.durable), len(self.cached)))
        _resize(self.cached, sizes[1])
        self.sync({at for at in sorted(self.dirty) if rng.random() < share})
        _resize(self.durable, rng.choice((*sizes, rng.randint(*sizes))))
        self.cached, self.dirty = self.durable.copy(), set()


@dataclass
class Directory:
    cached: dict[str, File | Directory] = field(default_factory=dict)
    durable: dict[str, File | Directory] = field(default_factory=dict)

    def cut_power(self, rng: Random) -> None:
        chosen = {name: rng.choice((self.cached, self.durable)).get(name) for name in self.cached | self.durable}
        if (renamed := chosen.get("identity.new")) is not None and renamed is chosen.get("identity"):
            del chosen["identity.new"]  # a rename is atomic
        self.durable = {name: node for name, node in chosen.items() if node is not None}
        self.cached = self.durable.copy()
        for node in self.cached.values():
            node.cut_power(rng)

    def lay_out(self, path: Path) -> None:
        path.mkdir()
        for name, node in self.cached.items():
            if isinstance(node, Directory):
                node.lay_out(path / name)
            else:
                (path / name).write_bytes(node.cached)


@dataclass
class Descriptor:
    name: str
    node: File | Directory
    is_synchronous: bool
    errors: int
    """How many of the file's failed syncs it has reported, or missed."""


@dataclass
class Fault:
    """A fault that waits for the call with this number, among those of a kind."""

    fault: str
    number: int
    kind: str = ""
    """A call and a file, such as `sync log`. An empty one stands for all calls."""
    call: str = ""
    """The call that it has hit."""


class Disk:
    """The files below `root`. Only one disk exists at a time."""

    def __init__(self, root: Path, rng: Random, trace_lines: list[str]) -> None:
        self.injection: Fault | None = None
        self.free_bytes = 1 << 40
        self.is_full = False
        self.is_dead = False
        """The process has crashed: none of its further calls has an effect."""
        self.refusals = Counter[str]()
        """How many calls the full disk has refused, by file."""
        self.has_failed_meta = False
        """The last write of a commit has failed. LMDB then neither writes nor reads."""
        self.injected_fd = os.eventfd(0, os.EFD_NONBLOCK)
        self._root, self._rng, self._trace_lines = root, rng, trace_lines
        self._top = Directory()
        self._descriptors: dict[int, Descriptor] = {}
        self._slow: str | None = None
        self._changed = threading.Condition()
        self._repeats = Counter[str]()
        self._watched = (ctypes.c_bool * 4096).in_dll(_LIBRARY, "watched")
        self._hook = _HOOK(self._called)
        self._lay_out()
        (ctypes.c_char * 4096).in_dll(_LIBRARY, "root").value = bytes(root)
        self._connect(self._hook)

    def close(self) -> None:
        self._connect(None)
        os.close(self.injected_fd)
        shutil.rmtree(self._root)

    def statvfs(self, _: object) -> os.statvfs_result:
        free = 0 if self.is_full else self.free_bytes
        return os.statvfs_result((1, 1, 1 << 41, free, free, 0, 0, 0, 0, 255))

    @contextlib.contextmanager
    def slow(self, name: str | None) -> Iterator[None]:
        """Hold up all calls on the file with this name."""
        self._slow = name
        try:
            yield
        finally:
            with self._changed:
                self._slow = None
                self._changed.notify_all()

    def restart(self, *, cuts_power: bool) -> None:
        """Begin a new process, on a disk that works. All files of the old one must be closed."""
        assert not any(self._watched), "a file was left open"
        self.injection, self.is_dead, self.is_full, self.has_failed_meta = None, False, False, False
        if cuts_power:
            self._top.cut_power(self._rng)
            self._lay_out()

    def read(self, path: Path) -> bytes | None:
        parent = self._find(path.parent)
        return bytes(parent.cached[path.name].cached) if parent and path.name in parent.cached else None

    def replace(self, path: Path, data: bytes | None) -> None:
        """Change or remove a file while no process runs. The change is durable at once."""
        parent = self._find(path.parent)
        with self._unwatched():
            path.unlink(missing_ok=True)
            for names in parent.cached, parent.durable:
                names.pop(path.name, None)
            if data is not None:
                path.write_bytes(data)
                parent.cached[path.name] = parent.durable[path.name] = File(bytearray(data), bytearray(data))

    def _lay_out(self) -> None:
        with self._unwatched():
            shutil.rmtree(self._root, ignore_errors=True)
            self._top.lay_out(self._root)

    @contextlib.contextmanager
    def _unwatched(self) -> Iterator[None]:
        self._connect(None)
        yield
        self._connect(self._hook)

    @staticmethod
    def _connect(hook: object) -> None:
        ctypes.c_void_p.in_dll(_LIBRARY, "hook").value = ctypes.cast(hook, ctypes.c_void_p).value

    def _find(self, path: Path) -> File | Directory | None:
        node = self._top
        for name in path.parts[len(self._root.parts) :]:
            node = node and node.cached.get(name)
        return node

    # -- the calls, from any thread

    def _called(self, name: bytes, first: int, *rest: int) -> int:
        call = name.decode()
        target = self._descriptors[first] if call in ("write", "truncate", "sync") else _path(first)
        with self._changed:
            self._changed.wait_for(lambda: self._slow != target.name)
            try:
                fault = self._fault(call, target.name)
                if self.is_dead or (fault == "error" and call != "sync"):
                    raise OSError(errno.EIO, "")
                do: Callable[..., int | None] = getattr(self, f"_{call}")
                return do(fault, first, *rest) or 0
            except OSError as error:
                self.has_failed_meta |= call == "write" and target.is_synchronous and error.errno != errno.EINTR
                return -error.errno

    def _fault(self, call: str, name: str) -> str | None:
        """Return the fault that hits this call, if any. Of the many writes before one sync only a few count."""
        self._repeats[name] = repeats = self._repeats[name] + 1 if call == "write" else 0
        injection = self.injection
        if injection is None or injection.call or injection.kind not in ("", f"{call} {name}") or self.is_dead:
            return None
        if repeats not in (0, 1, 2, 3, 9, 27) or (injection.fault == "interrupted" and call != "write"):
            return None
        injection.number -= 1
        if injection.number:
            return None
        self._trace_lines.append(f"{injection.fault} at {call} {name}")
        self.is_dead = injection.fault in CRASHES
        self.is_full |= injection.fault == "full"
        self.refusals.clear()
        injection.call = f"{call} {name}"
        os.eventfd_write(self.injected_fd, 1)
        return injection.fault

    def _take_space(self, name: str) -> None:
        if self.is_full:
            self.refusals[name] += 1
            raise OSError(self._rng.choice((errno.ENOSPC, errno.EDQUOT)), "")

    def _open(self, _: str | None, address: int, flags: int, mode: int, *__: int) -> int:
        path = _path(address)
        node = self._find(path)
        if node is None and flags & os.O_CREAT:
            self._take_space(path.name)
        fd = os.open(path, flags, mode)
        if node is None:
            node = self._find(path.parent).cached[path.name] = File()
        if flags & os.O_TRUNC:
            node.cached.clear()
        errors = len(node.errors) if isinstance(node, File) else 0
        self._descriptors[fd] = Descriptor(path.name, node, bool(flags & os.O_DSYNC), errors)
        self._watched[fd] = True
        return fd

    def _mkdir(self, _: str | None, address: int, mode: int, *__: int) -> None:
        path = _path(address)
        if not path.exists():
            self._take_space(path.name)
        path.mkdir(mode)
        self._find(path.parent).cached[path.name] = Directory()

    def _rename(self, _: str | None, old_address: int, new_address: int, *__: int) -> None:
        old, new = _path(old_address), _path(new_address)
        self._take_space(new.name)
        old.replace(new)
        self._find(new.parent).cached[new.name] = self._find(old.parent).cached.pop(old.name)

    def _unlink(self, _: str | None, address: int, *__: int) -> None:
        path = _path(address)
        path.unlink()
        del self._find(path.parent).cached[path.name]

    def _write(self, fault: str | None, fd: int, address: int, size_bytes: int, offset: int) -> int:
        opened = self._descriptors[fd]
        if fault == "interrupted" and (opened.name == "data.mdb" or self._rng.random() < 0.5):
            raise OSError(errno.EINTR, "")  # LMDB takes a short write for an error
        if fault and size_bytes > PAGE_BYTES and (fault == "interrupted" or self._rng.random() < 0.5):
            size_bytes = self._rng.randrange(1, size_bytes)
        else:
            self._take_space(opened.name)
        data = ctypes.string_at(address, size_bytes)
        pages = opened.node.write(offset, data)
        if opened.is_synchronous:
            opened.node.sync(pages)
        written = os.pwrite(fd, data, offset)
        if opened.is_synchronous and opened.errors < len(opened.node.errors):
            # Its sync reports an earlier error of the file. That is no new fault, so it does not set `has_failed_meta`.
            opened.errors = len(opened.node.errors)
            return -opened.node.errors[-1]
        return written

    def _truncate(self, _: str | None, fd: int, size_bytes: int, *__: int) -> None:
        os.ftruncate(fd, size_bytes)
        _resize(self._descriptors[fd].node.cached, size_bytes)

    def _sync(self, fault: str | None, fd: int, *_: int) -> None:
        opened = self._descriptors[fd]
        node, error = opened.node, {"error": errno.EIO, "full": errno.ENOSPC}.get(fault)
        if isinstance(node, Directory):
            if error:
                raise OSError(error, "")
            node.durable = node.cached.copy()
            return
        if error:
            node.dirty = set()
            node.errors.append(error)
        node.sync(node.dirty)
        if opened.errors < len(node.errors):
            opened.errors = len(node.errors)
            raise OSError(node.errors[-1], "")


def _path(address: int) -> Path:
    return Path(os.fsdecode(ctypes.string_at(address)))


def _resize(data: bytearray, size_bytes: int) -> None:
    del data[size_bytes:]
    data += bytes(size_bytes - len(data))
