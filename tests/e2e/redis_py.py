"""The tests of redis-py itself, from the source distribution of the release that is installed.

They are not in its wheel, nor in this repository: `python -m tests.e2e.redis_py` fetches them beside the packages of
this environment, as the release check does, and the tests run them from there. `redis_py.txt` says which of them apply.
"""

import ast
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import redis

from tests.compat.releases import extract

FOLDER: Final = Path(sys.prefix) / "share" / f"redis-py-{redis.__version__}-tests"
"""Where they are, when they were fetched."""

_LIST: Final = Path(__file__).with_suffix(".txt")
_FETCH_WITHIN_S: Final = 120
_PLUGIN: Final = "pytest-asyncio==1.5.0"
"""What runs the tests for asyncio. It is kept apart from the packages of this environment."""


def fetch() -> None:
    """Download the distribution, unless it was, and keep its tests. Raises when pip fails."""
    if FOLDER.is_dir():
        return
    with tempfile.TemporaryDirectory() as folder:
        words = ("download", "--quiet", "--no-deps", "--no-binary", "redis", f"redis=={redis.__version__}")
        subprocess.run([sys.executable, "-m", "pip", *words, "--dest", folder], check=True, timeout=_FETCH_WITHIN_S)
        (archive,) = Path(folder).glob("*.tar.gz")
        with tarfile.open(archive) as members:
            extract(members, folder)
        words = ("install", "--quiet", "--no-deps", "--target", f"{folder}/redis-{redis.__version__}/packages", _PLUGIN)
        subprocess.run([sys.executable, "-m", "pip", *words], check=True, timeout=_FETCH_WITHIN_S)
        shutil.move(Path(folder) / f"redis-{redis.__version__}", FOLDER)


def chosen() -> list[str]:
    """Those that apply and that this release has, as pytest calls them. Most are there for asyncio, too."""
    found: list[str] = []
    for head, names in _listed():
        file, _, group = head.partition("::")
        for path in (f"tests/{file}", f"tests/test_asyncio/{file}"):
            defined = _defined(FOLDER / path, group)
            found += [f"{path}::{group}::test_{name}" for name in names if f"test_{name}" in defined]
    return found


def _defined(file: Path, group: str) -> set[str]:
    """The tests of a class; they move from one to another between releases."""
    classes = [each for each in ast.parse(file.read_text(encoding="utf-8")).body if isinstance(each, ast.ClassDef)]
    tests = (each for one in classes if one.name == group for each in one.body)
    return {each.name for each in tests if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)}


def listed() -> int:
    """How many of them apply."""
    return sum(len(names) for _, names in _listed())


def _listed() -> Iterator[tuple[str, list[str]]]:
    """(file and class, names) of the list."""
    for paragraph in _LIST.read_text(encoding="utf-8").split("\n\n"):
        if not paragraph.startswith("#"):
            head, *names = paragraph.split()
            yield head, names


def command(port: int, dialect: int) -> list[str]:
    """What runs the chosen tests against a server, in `FOLDER`."""
    options = ["-q", "-p", "no:cacheprovider", "-p", "no:trio", "-c", "/dev/null", "--rootdir", ".", "--tb", "short"]
    server = ["--redis-url", f"redis://127.0.0.1:{port}/0", "--protocol", str(dialect)]
    python = ["env", "PYTHONPATH=packages", sys.executable, "-m", "pytest", "--asyncio-mode", "auto"]
    return [*python, *options, *server, *chosen()]


if __name__ == "__main__":
    fetch()
