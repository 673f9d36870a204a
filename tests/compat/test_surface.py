"""A program written against a released version keeps working: nothing that it can use has vanished or changed."""

from __future__ import annotations

import re

import pytest

from epaxos.testing.invariants import Invariant, Record, Watch
from tests.compat import surface
from tests.compat.public import exported, public
from tests.compat.releases import RELEASES


@pytest.fixture(scope="module")
def today() -> dict[str, set[str]]:
    """What this version offers."""
    return surface.surface()


@pytest.mark.parametrize("version", [release.version for release in RELEASES])
def test_nothing_that_a_release_offered_is_lost(version: str, today: dict[str, set[str]]) -> None:
    assert surface.lost(surface.load(version), today) == []


def test_fewer_required_arguments_and_a_wider_range_do_not_break_the_surface() -> None:
    released = {"f": {"needs a, b"}, "cluster.toml limits.window": {"may be 1"}}
    assert surface.lost(released, {"f": {"needs a"}, "cluster.toml limits.window": {"may be 0"}}) == []


def test_a_loss_is_told() -> None:
    released = {"f": {"exists", "needs a"}, "g": {"exists"}, "cluster.toml limits.window": {"may be 0"}}
    assert surface.lost(released, {"f": {"exists", "needs a, b"}}) == [
        "f: needs a",
        "g: exists",
        "cluster.toml limits.window: may be 0",
    ]


@pytest.mark.parametrize(
    ("released", "now", "is_lost"),
    [
        ("list[bytes]", "Sequence[bytes]", True),
        ("list[bytes]", "list[str]", True),
        ("bytes", "bytes | None", True),
        ("Sequence[bytes]", "list[bytes]", False),
        ("bytes | None", "bytes", False),
        ("AsyncIterator[LogEntry]", "LogReader", False),
    ],
)
def test_a_type_may_only_become_narrower(released, now, is_lost, today):
    assert bool(surface.lost({"f": {f"gives {released}"}}, {"f": {f"gives {now}"}})) == is_lost


def test_every_name_and_member_that_the_page_calls_public_exists(today):
    paths = [
        path
        for module, names in public().items()
        for name, members in names.items()
        for path in (f"{module}.{name}", *(f"{module}.{name}.{member}" for member in members or ()))
    ]
    assert {"epaxos.protocols.kit.Save", "epaxos.testing.Invariant.sent", "epaxos.topology.load"} < set(paths)
    assert [path for path in paths if path not in today] == []


def test_pages_and_examples_import_only_public_names(repository):
    files = [repository / "README.md", *repository.glob("docs/**/*.md"), *repository.glob("examples/**/*.py")]
    known = {f"{module}.{name}" for module, names in public().items() for name in names} | {*public()}
    imported = {
        f"{module}.{name}"
        for path in files
        for module, names in re.findall(r"from (epaxos(?:\.\w+)*) import ([\w, ]+)", path.read_text(encoding="utf-8"))
        for name in names.split(", ")
    }
    assert "epaxos.engine.Engine" in imported and imported - known == set()


def test_no_further_module_exports_names():
    """Tools take `__all__` for a promise, so each name in one must keep working."""
    released = surface.load("0.6.0")
    new = [(module, name) for module, names in exported().items() for name in names if module not in public()]
    assert [each for each in new if ".".join(each) not in released] == []


def test_an_invariant_of_0_5_0_hears_of_a_refusal():
    class Earlier(Invariant):
        def refused(self, incarnation, key):
            heard.append(key)

    heard = []
    for hook in Watch(Record(model=None, universe=()), [Earlier]).refused:
        hook(None, b"key", {})
    assert heard == [b"key"]
