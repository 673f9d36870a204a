"""What the manual of the last release names still exists, or the changelog has its upgrade step."""

import ast
import re
from pkgutil import resolve_name

import pytest

import epaxos
from epaxos.machines.interface import PlainLog
from tests.compat.last_release import BROKEN
from tests.compat.releases import RELEASES, ROOT
from tests.support.cluster import running, small
from tests.support.status_page import PAGE, cells

pytestmark = pytest.mark.quick

STEPS = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]


@pytest.fixture(scope="module")
def docs(tmp_path_factory):
    last = RELEASES[-1]
    if not last.in_history:
        pytest.skip(f"the history here does not reach back to {last.version}")
    return last.unpack(tmp_path_factory.mktemp("released"), ("docs/reference", "docs/site")) / "docs"


def exists(name):
    try:
        resolve_name(f"epaxos.{name}")
    except AttributeError:
        return False
    return True


def test_each_intended_break_has_its_words_in_the_changelog():
    assert [name for name, words in BROKEN.items() if words not in STEPS] == []


def test_no_documented_name_is_gone(docs):
    names = re.findall(r"\[`([\w.]+)`\]\(\S+\.py\)", (docs / "reference/python.md").read_text(encoding="utf-8"))
    hook = ast.parse((docs / "site/api.py").read_bytes())
    (members,) = (node.value for node in hook.body if ast.unparse(node).startswith("_MEMBERS"))
    names += [f"Replica.{member}" for member in ast.literal_eval(members)["Replica"].split()]
    assert {"open_replica", "Replica.propose"} <= {*names}
    assert {name for name in names if not exists(name)} <= BROKEN.keys()


def names_on(page):
    """Return the fields, metrics and events of a page. `test_status_page.py` compares today's with a replica."""
    return cells(page, 2) | cells(page, 3) | cells(page.partition("## Events")[2], 0)


def test_no_documented_field_metric_or_event_is_gone(docs):
    released = names_on((docs / "reference/status.md").read_text(encoding="utf-8"))
    assert {"ready", "epaxos_quorum", "peer_up"} <= released
    assert released - names_on(PAGE) <= BROKEN.keys()


REMOVED: dict[str, str] = {}
"""A call that the last manual shows -> words of its step in the changelog. Empty this after each release."""


@pytest.mark.trio
async def test_each_removed_call_raises_and_has_an_upgrade_step(autojump_clock, cluster_text):
    async with running(small(cluster_text(1)), PlainLog) as cluster, cluster.replicas["CA"].session() as session:
        names = {"epaxos": epaxos, "replica": cluster.replicas["CA"], "session": session}
        for call, words in REMOVED.items():
            with pytest.raises((TypeError, AttributeError)):
                eval(call, names)
            assert words in STEPS, call
