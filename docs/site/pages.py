"""Hooks of MkDocs that turn pages written for GitHub into a site.

The pages link to source files and to the README, which lie outside `docs/`, and they indent lists as GitHub does. The
site gets a copy of each file that a page links to, so it works wherever it is served.
"""

import html
import os
import posixpath
import re
from pathlib import Path
from typing import Any, Final

from markdown_it import MarkdownIt
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"

TABS: Final = {"Guide": "README.md", "Reference": "reference/README.md", "Internals": "internals.md"}
"""Each tab of the site -> the page whose headings and tables list its pages."""

MOVED: Final = {
    ROOT / "README.md": "index.md",
    ROOT / "CHANGELOG.md": "changelog.md",
    ROOT / "OLDER-RELEASES.md": "older-releases.md",
    ROOT / "SECURITY.md": "security.md",
    DOCS / "README.md": "guide/index.md",
    DOCS / "internals.md": "internals/index.md",
}
"""Pages whose path in the site is not their path in `docs/`. MkDocs wants the name `index.md` for the page of a tab."""

_SEARCH_WEIGHTS: Final = {"Guide": 3, "Internals": 0.3}
"""Without these, a search for "fencing" finds two decisions before the page about locks."""
_MERMAID: Final = "assets/javascripts/mermaid.min.js"
_LINK: Final = re.compile(r"(?<=\]\()[^)\s:#]+(?=(?:#[^)\s]*)?\))")
"""The path in a link to another file of the repository."""
_LISTED: Final = re.compile(r"(?m)^\| (?:\d+ \| )?\[(.+?)\]\((\S+?\.md)\)")
"""The title and the path of the page that a row of an index lists."""


def on_config(config: MkDocsConfig) -> None:
    """Read the navigation from the index pages, so that readers on GitHub and on the site see the same lists."""
    home = [
        "index.md",
        {"Changelog": "changelog.md"},
        {"Older releases": "older-releases.md"},
        {"Security": "security.md"},
    ]
    config.nav = [{"Home": home}, *({tab: _navigation(DOCS / index)} for tab, index in TABS.items())]


def _navigation(index: Path) -> list[Any]:
    """Return an index page, and a section for each of its headings. A listed index brings its own pages."""
    entries: list[Any] = [_uri(index)]
    for part in re.split(r"(?m)^(?=## )", index.read_text(encoding="utf-8")):
        listed = [(title, (index.parent / path).resolve()) for title, path in _LISTED.findall(part)]
        pages = [{title: _navigation(page) if page.name == "README.md" else _uri(page)} for title, page in listed]
        entries += [{part[3 : part.index("\n")]: pages}] if pages and part.startswith("## ") else pages
    return entries


def _uri(path: Path) -> str:
    """Return the place in the site of a file or folder of the repository."""
    if path in MOVED:
        return MOVED[path]
    if path.is_relative_to(DOCS) and path.suffix in (".md", ".svg", ".html"):
        return path.relative_to(DOCS).as_posix()
    return f"source/{path.relative_to(ROOT).as_posix()}.html".replace("/.", "/")  # web servers hide `.ci`


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the pages from outside `docs/`, the source files that pages link to, and the script that draws diagrams."""
    for file in [each for each in files.documentation_pages() if _source(each) in MOVED]:
        files.remove(file)
    for path, uri in MOVED.items():
        files.append(File.generated(config, uri, abs_src_path=str(path)))
    pages = files.documentation_pages()
    linked = {(_source(page).parent / path).resolve() for page in pages for path in _LINK.findall(page.content_string)}
    for path in linked:
        if path.exists() and _uri(path).startswith("source/"):
            files.append(File.generated(config, _uri(path), content=_listing(path)))
    if os.path.exists(script := os.environ.get("MERMAID", "")):
        files.append(File.generated(config, _MERMAID, abs_src_path=os.path.abspath(script)))


def _source(file: File) -> Path:
    return Path(str(file.abs_src_path))


def _listing(path: Path) -> str:
    """Return a plain page with the text of a file, or with the names in a folder."""
    if path.is_dir():
        text = "\n".join(sorted(each.name for each in path.iterdir() if each.name != "__pycache__"))
    else:
        text = path.read_text(encoding="utf-8")
    name = path.relative_to(ROOT)
    head = f'<!doctype html><meta charset="utf-8"><meta name="color-scheme" content="light dark"><title>{name}</title>'
    return f"{head}<h3><code>{name}</code></h3><pre>{html.escape(text)}</pre>"


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Point the links to their places in the site, and indent the lists. MkDocs then reports broken links."""

    def moved(link: re.Match[str]) -> str:
        target = _uri((_source(page.file).parent / link[0]).resolve())
        return posixpath.relpath(target, posixpath.dirname(page.file.src_uri) or ".")

    tab = page.ancestors[-1].title if page.ancestors else ""
    page.meta["search"] = {"boost": _SEARCH_WEIGHTS.get(tab, 1)}
    return _indented(_LINK.sub(moved, markdown).replace("```console varies", "```console"))


def _indented(markdown: str) -> str:
    """Return a page with lists as Python-Markdown needs them: four spaces a level, and empty lines around blocks."""
    lines = markdown.splitlines()
    shifts, spaced = [0] * len(lines), set()
    for token in MarkdownIt().parse(markdown):
        if token.map is None:
            continue
        first, end = token.map
        if token.type == "list_item_open":
            for at in range(first + 1, end):
                shifts[at] += 4 - len(f"{token.info}{token.markup} ")
            if any(not line.strip() for line in lines[first : end - 1]):
                spaced.add(end)
        elif token.type in ("bullet_list_open", "ordered_list_open") and token.level == 0:
            spaced.add(first)
    return "\n".join("\n" * (at in spaced) + " " * shifts[at] + line for at, line in enumerate(lines))


def on_page_content(content: str, page: Page, files: Files, **_: Any) -> str:
    """Load our copy of Mermaid on pages with a diagram. Without a copy, the theme fetches it from the internet."""
    script = files.get_file_from_path(_MERMAID)
    if script is None or 'class="mermaid"' not in content:
        return content
    return f'{content}<script src="{script.url_relative_to(page.file)}"></script>'
