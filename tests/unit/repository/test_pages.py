"""The manual: every page can be reached, and every link leads somewhere."""

import re
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.pages import blocks

ROOT: Final = Path(__file__).resolve().parents[3]
DOCS: Final = ROOT / "docs"
BESIDE_CODE: Final = (*ROOT.glob("epaxos/*/*.md"), *ROOT.glob("tests/*.md"), *ROOT.glob("tests/search/*/*.md"))
PAGES: Final = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("tests/*/*.md"), *BESIDE_CODE])

_FENCED: Final = re.compile(r"^ *```.*?^ *```$", re.DOTALL | re.MULTILINE)
_LINK: Final = re.compile(r"\]\(([^)\s:]+)\)")


def links(page: Path) -> list[tuple[Path, str]]:
    """Return (file, heading) of each link of a page to another place in the repository."""
    targets = (target.partition("#") for target in _LINK.findall(_FENCED.sub("", page.read_text(encoding="utf-8"))))
    return [((page.parent / path).resolve() if path else page, heading) for path, _, heading in targets]


def anchors(page: Path) -> set[str]:
    """Return what links may name after the `#`: the headings, as GitHub writes them."""
    headings = re.findall(r"^#+ (.+)$", _FENCED.sub("", page.read_text(encoding="utf-8")), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    for path, heading in links(page):
        assert path.exists(), f"links to {path}"
        assert not heading or heading in anchors(path), f"links to {path}#{heading}"


def test_the_list_of_pages_names_every_page() -> None:
    indexes = ("README.md", "reference/README.md", "internals.md", "decisions/README.md")
    assert {*DOCS.rglob("*.md")} <= {path for index in indexes for path, _ in links(DOCS / index)}


@pytest.mark.parametrize(("page", "program"), [("embed", "ledger"), ("replicate-an-object", "accounts")])
def test_a_page_shows_its_whole_program(page: str, program: str) -> None:
    source = (ROOT / "examples" / f"{program}.py").read_text(encoding="utf-8")
    assert source in [block.text for block in blocks(DOCS / "how-to" / f"{page}.md")]


@pytest.mark.parametrize(
    ("page", "program"), [("build-a-service", "boxoffice/*"), ("keep-state-in-a-database", "stock")]
)
def test_the_excerpts_of_a_page_occur_in_its_program(page: str, program: str) -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "examples").glob(f"{program}.py"))
    excerpts = [block.text for block in blocks(DOCS / "how-to" / f"{page}.md") if block.kind == "python"]
    assert excerpts
    assert [part for each in excerpts for part in each.split("    # …\n") if part not in source] == []
