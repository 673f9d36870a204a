"""The shell examples of the manual and of `--help`, and how each is tested.

Every example goes through the real parser. Every example is also run as printed, unless a table here says why not.
"""

import re
import shlex
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Final

from docs.generate import commands, examples
from epaxos.cli.app import cli

ROOT: Final = Path(__file__).resolve().parents[3]

SMALLER: Final = {
    "epaxos demo": "--seconds 1 --matrix mine.toml",
    r"epaxos sim(?!.* --seed )": "--seeds 1..2 --jobs 1",
    "epaxos bench compare(?!.* --trace )": "--seconds 1 --clients 1",
    "epaxos bench compare(?!.* --slow )": "--backend virtual",
    "epaxos bench compare.* --slow ": "--slow 2 --rates 5 --protocols epaxos",
    "epaxos bench compare(?!.*(--sites|--replicas|CA|--trace))": "--matrix mine.toml",
    "epaxos bench contention": "--seeds 1 --jobs 1 --rate 2 --seconds 1",
    "epaxos bench contention .*--each-victim": "--loads death --systems raft-tuned --matrix mine.toml",
    "epaxos bench failover": "--backend virtual --rate 2 --seconds 2 --matrix mine.toml",
    "epaxos bench site": "--start now --seconds 1 --clients 1",
}
"""Examples that take from ten seconds to an hour -> options that are appended, and override the printed ones."""

NOT_RUN: Final = {
    r"make |cp bench\.html|(\w+=\S+ )?\S*python -m (pytest|tests\.)": "it builds, tests or changes the checkout itself",
    "apt-get |pip ": "it installs packages",
    r"python \w+\.py": "the program needs its peers; tests/e2e/test_examples.py runs them together",
    r".*epaxos run office:|SITE=\w+ |curl .*localhost:800": "tests/e2e/test_box_office.py runs the service",
    r".*epaxos run desk:|DESK=\S+ |curl -X PUT": "tests/e2e/test_run_command.py runs the service",
    "docker |kubectl |cd deploy/": "it needs Docker or Kubernetes; tests/e2e/deploy runs their command lines",
    r"for pod in |until .*kubectl |done$|.*\$pod |id=\$\(kubectl ": "test_kubernetes.py runs these steps",
    "haproxy |nutcracker ": "it needs two clusters; tests/e2e/test_several_clusters.py runs the page",
    "systemctl reload ": "it needs systemd; tests/integration/operation/test_reload.py sends the signal",
    "mkdir try": "tests/e2e/test_tutorial.py types this block into a shell",
    "epaxos (members (add|remove|replace)|protocol|replica (SG |.*--(join|read-replica)))": (
        "it changes the cluster; tests/e2e/test_members.py runs these pages in their order"
    ),
    "epaxos local-reads (add|remove)": "it changes the cluster; tests/e2e/test_local_reads.py runs the page in order",
    "epaxos replica .*--clock-device": "it needs a PTP device; tests/integration/log/test_local_reads.py imitates one",
    "for name in ": "it restarts the replicas; tests/e2e/test_health.py runs it",
    "epaxos reset-state": "it needs a replica that has diverged, which the tests of divergence set up",
    r"epaxos (recover|restore) |gunzip |.*(restored\.toml|--from ca|(inspect|--from) shop\.backup)": (
        "it is a step of a runbook, which tests/e2e/test_disasters.py runs in order"
    ),
    "epaxos (import|export) ": "it needs a Redis server; tests/e2e/test_move.py runs both commands",
    "epaxos .*(relay|mencius)": "it needs that package; tests/e2e/test_outside_protocols.py installs and runs both",
    "epaxos topology machine": "it boots a kernel; tests/e2e/test_netem.py runs such a machine",
    "epaxos bench peers": ("it loads real clusters for a long time; tests/e2e runs the experiment at a smaller size"),
}
"""The beginning of an example -> why it is only parsed here."""

_FENCE: Final = re.compile(r"^ *```([^\n]*)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)
_PLACEHOLDER: Final = re.compile(r"\b(?:NAME|DIR|FILE|COMMAND|PREFIX|SITE|SECONDS|URL|KEY|N)\b|…")
_COMMANDS: Final = {" ".join(path): command for path, command in commands(cli, ("epaxos",))}


def of_page(page: Path) -> Iterator[str]:
    """Yield the lines of a page's shell blocks, then the complete commands within its sentences."""
    text = page.read_text(encoding="utf-8")
    for kind, block in _FENCE.findall(text):
        if kind in ("sh", "bash", "shell") or (not kind and re.match(r" *(epaxos|python|make|redis-cli) ", block)):
            yield from _lines(block)
    for span in re.findall(r"`([^`]+)`", _FENCE.sub("", text)):
        line = " ".join(span.split())
        if line.startswith(("epaxos ", "make ")) and line not in _COMMANDS and not _PLACEHOLDER.search(line):
            yield line


def _lines(block: str) -> list[str]:
    """Return the commands of a block. A block that changes its directory or moves a file is one script."""
    lines = [re.sub(r"(^|\s+)# .*", "", line).strip() for line in re.sub(r"\\\n *", "", block).splitlines()]
    return ["\n".join(lines)] if re.search(r"\b(cd|mv) ", block) else list(filter(None, lines))


def _all() -> Iterator[str]:
    beside_code = ROOT / "tests/README.md", ROOT / "tests/search/scenarios/writing.md"
    for page in (ROOT / "README.md", ROOT / "OLDER-RELEASES.md", *sorted((ROOT / "docs").rglob("*.md")), *beside_code):
        if page.name != "cli.md":  # generated from the help
            yield from of_page(page)
    for command in _COMMANDS.values():
        yield from examples(command)


EXAMPLES: Final = list(dict.fromkeys(_all()))


def matches(patterns: Iterable[str], example: str) -> bool:
    return any(re.match(pattern, example) for pattern in patterns)


def smaller(example: str) -> str:
    """Return the example with the options of `SMALLER`."""
    return " && ".join(
        " ".join([part, *(options for pattern, options in SMALLER.items() if re.match(pattern, part))])
        for part in example.split(" && ")
    )


def calls(example: str) -> Iterator[list[str]]:
    """Yield the arguments of each call of `epaxos` in an example, including calls that another command makes."""
    lexer = shlex.shlex(re.sub(r" \d?>\S+", "", example).replace("\n", " ; "), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    for _, group in groupby(lexer, key=lambda word: word in (";", "&", "&&", "|", "||")):
        words = list(group)
        for at, word in enumerate(words):
            if word == "epaxos" and (at == 0 or words[at - 1] in ("--", "do", "sudo")):
                yield words[at + 1 :]
            elif word.startswith("epaxos "):
                yield from calls(word)
