"""The tables of the manual's page on the status, metrics and events."""

import re
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
PAGE: Final = (ROOT / "docs" / "reference" / "status.md").read_text(encoding="utf-8")


def cells(page: str, column: int) -> set[str]:
    """Return the quoted names in a column of all tables."""
    rows = [line.split("|")[1:-1] for line in page.splitlines() if line.startswith("|")]
    return {name for row in rows if len(row) > column for name in re.findall("`(.+?)`", row[column])}
