"""Local reads with real processes: the page of the manual, and a holder that is frozen and cut off."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.conftest import WITHIN_S
from tests.support.operator import Operator, until

pytestmark = pytest.mark.e2e


def test_the_page_turns_local_reads_on_and_a_stopped_holder_gives_up_its_lease(tmp_path: Path) -> None:
    with ExitStack() as stack:
        operator = Operator(tmp_path, stack)
        operator.found("CA", "VA", "IR")
        assert "depend on the rates of clocks" in operator.follow("local-reads.md", "Turn it on")
        operator.replicas["VA"].terminate()
        assert operator.replicas["VA"].wait(WITHIN_S) == 0
        assert "no longer wait for VA: shutdown" in (tmp_path / "VA.log").read_text()
        until(lambda: "revoked" in operator.type("epaxos local-reads"))
        shown = json.loads(operator.type("epaxos local-reads --json"))
        assert {row["prefix"]: row["holders"] for row in shown["prefixes"]} == {
            "config:": ["CA", "VA", "IR"],
            "eu:": ["IR"],
        }
