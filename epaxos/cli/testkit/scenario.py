"""`epaxos scenario`: check that scenario files still tell what happens, or draw them."""

from collections.abc import Sequence
from pathlib import Path

from epaxos.runtime.terminal.console import EXIT_DONE, EXIT_FAILED, Console
from epaxos.testing.scenarios import pictures
from epaxos.testing.scenarios.files import differences, rewritten


def check(paths: Sequence[Path], console: Console) -> int:
    """Compare each file with what happens. The exit code says whether all agree. Raises ScenarioError for an invalid
    file."""
    found = {str(path): differences(path) for path in paths}
    wrong = {path: diff for path, diff in found.items() if diff}
    text = "\n".join([*wrong.values(), f"{len(paths) - len(wrong)} of {len(paths)} scenarios are as they say"])
    console.result({"scenarios": len(paths), "differences": wrong}, text)
    return EXIT_FAILED if wrong else EXIT_DONE


def rewrite(paths: Sequence[Path], console: Console) -> int:
    """Write what happens into the files."""
    changed = []
    for path in paths:
        text = path.read_text(encoding="utf-8")
        actual = rewritten(text, str(path))
        if actual != text:
            path.write_text(actual, encoding="utf-8")
            changed.append(str(path))
    lines = [f"rewrote {path}: read it before you keep it" for path in changed]
    console.result({"rewritten": changed}, "\n".join(lines) or "nothing to rewrite")
    return EXIT_DONE


def draw(paths: Sequence[Path], console: Console) -> int:
    """Print what happens in each file as Markdown with Mermaid diagrams. Raises ScenarioError for an invalid file."""
    drawn = {}
    for number, path in enumerate(paths, start=1):
        console.progress(f"drawing scenario {number} of {len(paths)}")
        drawn[str(path)] = pictures.draw(path.read_text(encoding="utf-8"), str(path))
    blocks = [block for path, picture in drawn.items() for block in (f"## {path}", *map(pictures.fenced, picture))]
    console.result({path: picture._asdict() for path, picture in drawn.items()}, "\n\n".join(blocks))
    return EXIT_DONE
