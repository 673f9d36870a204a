"""The first page and the tutorial, typed into a shell as they are printed."""

import os
import re
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from epaxos.cli import config_new
from epaxos.topology.lab import tear_down
from tests.conftest import WITHIN_S
from tests.e2e.pages import Typed, blocks, other_ports, type_into_a_shell

pytestmark = pytest.mark.e2e


def test_the_tutorial_is_what_happens(repository: Path, tmp_path: Path) -> None:
    moved = other_ports([7401, 6401, 7411, 6411], count=5)
    page = [block._replace(text=moved(block.text)) for block in blocks(repository / "docs" / "tutorial.md")]
    typed = [Typed.of(block) for block in page if block.file or block.kind.startswith("console")]
    assert len(typed) >= 10
    with closing(type_into_a_shell(typed, tmp_path, within_s=WITHIN_S)) as shown:
        for each, text in zip(typed, shown, strict=True):
            assert each.alike(text) == each.alike(each.shown), "\n".join(each.commands)


@pytest.mark.netns
@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_the_first_page_deploys_three_regions(repository: Path, tmp_path: Path) -> None:
    name = f"readme{os.getpid()}"
    (printed,) = [block.text for block in blocks(repository / "README.md") if "topology up" in block.text]
    commands = re.sub(r"epaxos topology \w+", rf"\g<0> --name {name}", printed).splitlines()
    with ExitStack() as stack:
        stack.callback(tear_down, name)
        shown = stack.enter_context(
            closing(type_into_a_shell([Typed(commands, "", False)], tmp_path, within_s=WITHIN_S))
        )
        lines = next(shown).splitlines()
    assert {"OK", "hello"} <= {*lines}
    assert not [line for line in lines if "not found" in line or "rror" in line]
    assert not (tmp_path / "try").exists()


@pytest.mark.thorough
def test_the_first_page_embeds_a_log(repository: Path, tmp_path: Path) -> None:
    (program,) = [Typed.of(block) for block in blocks(repository / "README.md") if block.file]
    text = config_new.text(("CA", "VA", "IR"), cluster="shop", peers=7401, clients=6401)
    (tmp_path / "cluster.toml").write_text(other_ports([7401, 6401], count=3)(text))
    commands = [
        *program.commands,
        "for site in CA VA IR; do python counter.py $site >$site.out 2>$site.log & done",
        "until [ $(cat *.out 2>/dev/null | wc -l) = 3 ]; do sleep 0.1; done",
        "sort *.out",
    ]
    with closing(type_into_a_shell([Typed(commands, "", False)], tmp_path, within_s=WITHIN_S)) as shown:
        assert next(shown).splitlines() == [f"b'{count}'" for count in (1, 2, 3)]
