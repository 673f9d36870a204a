"""The path of a directory that a program has named relative to its working directory.

The program may change its working directory, which breaks a relative path. A deploy may rename the working directory,
which breaks an absolute path. A `Location` uses the path that still leads to the same directory.
"""

from pathlib import Path

from epaxos.runtime import system


class Location:
    """Follows the directory that is at `home / given` now, or is created there later. Any thread may use it."""

    def __init__(self, home: Path, given: Path) -> None:
        self._given = given
        self._first = self._last = home / given
        self._inode = _inode(self._first)

    def path(self) -> Path:
        """Return a path that leads to the directory. If the directory is lost, return its last path."""
        found = _inode(self._last)
        self._inode = self._inode or found
        if found != self._inode:
            paths = self._first, system.working_directory() / self._given
            self._last = next((each for each in paths if _inode(each) == self._inode), self._last)
        return self._last


def _inode(path: Path) -> tuple[int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino
