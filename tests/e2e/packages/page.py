"""The programs, and the page docs/reference/packages.md that says what a run of them found."""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

_ROOT: Final = Path(__file__).resolve().parents[3]
_HERE: Final = Path(__file__).parent

PAGE: Final = _ROOT / "docs" / "reference" / "packages.md"

WORKS: Final = "works"
"""The result of a program that ended well. That of any other one is the last line it printed."""
NODE: Final = "node"
RUBY: Final = "ruby"
_OF_RUBY: Final = {"redis-rb": ("4.8.0", RUBY)}
"""As `.ci/install` gets it from Debian 12."""

_HEAD: Final = """\
# Packages that work

<!-- Written by `python -m tests.e2e.packages --write` from the programs. Edit those instead. -->

Each package runs unchanged, with the address of a replica in place of a Redis server's. Its link leads to a program
that the night check runs against two or three sites, for BullMQ with replicas of 512 MiB.

"""

_TAIL: Final = """
## Settings

- [Move from Redis](../how-to/move-from-redis.md) has advice on caches, and on a prefix for each program. celery and
  kombu call that prefix `global_keyprefix`.
- Let a supervisor restart the workers of celery. They retry only errors of the connection, and exit on `NOQUORUM`.
- Give a Redlock the address of one replica. All replicas have the same keys, so a second one would refuse the lock.
- BullMQ, dramatiq, and `RedisChannelLayer` of channels-redis run scripts for each message that [conflict with all other
  commands](scripts.md#what-a-script-touches). `RedisPubSubChannelLayer` runs none.
- Let BullMQ remove finished jobs as it goes, with `removeOnComplete`. The removal of a backlog [holds every
  replica](scripts.md#limits).
- A package may [retry a command](../how-to/use-any-redis-client.md#a-lost-reply) when a reply is lost.
"""


class Program(NamedTuple):
    """A file of `programs/`. Its first line names the package and says what the program does with it."""

    path: Path
    package: str
    version: str
    environment: str
    """The name of the file of requirements that has the package, or `NODE`, or `RUBY`."""


def programs() -> list[Program]:
    """Return all programs in the order of the page. Raises KeyError if no requirements have the package of one."""
    pinned = _pinned()
    found = []
    for path in sorted(_HERE.glob("programs/*.*")):
        about = path.read_text(encoding="utf-8").partition("\n")[0].strip('"/# ')
        package = about.partition(": ")[0]
        found.append(Program(path, package, *pinned[package]))
    return found


def _pinned() -> dict[str, tuple[str, str]]:
    """Return package -> (version, environment). Of several environments, the last one counts."""
    of_node = json.loads((_HERE / NODE / "package.json").read_text(encoding="utf-8"))["dependencies"]
    pinned = {name: (version, NODE) for name, version in of_node.items()} | _OF_RUBY
    for file in sorted(_HERE.glob("requirements/*.txt")):
        for line in file.read_text(encoding="utf-8").splitlines():
            name, _, version = line.partition("==")
            pinned[name.partition("[")[0]] = version, file.stem
    return pinned


def page(results: Mapping[str, str]) -> str:
    """Return the page for these results, by the names of the packages."""
    uses: dict[str, list[str]] = {}
    for each in programs():
        result = results.get(each.package, "not run")
        link = f"[{each.package}](../../{each.path.relative_to(_ROOT)}) {each.version}"
        uses.setdefault(each.path.name.partition("_")[0], []).append(
            link if result == WORKS else f"{link} **{result}**"
        )
    rows = (f"- {use}:\n  {',\n  '.join(links)}\n" for use, links in uses.items())
    return "".join((_HEAD, *rows, _TAIL))


def results(text: str) -> dict[str, str]:
    """Return the results that a page shows, by the names of the packages. Only a failure has words there."""
    rows = re.findall(r"(?m)^  \[(.+?)\]\(\S+\) \S+?(?: \*\*(.*)\*\*)?,?$", text.removesuffix(_TAIL))
    return {package: failure or WORKS for package, failure in rows}
