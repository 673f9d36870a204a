"""Write a `cluster.toml` anew, after the members or the protocol have changed."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from epaxos.config.text_file import decode, parse_toml


def rewritten(path: str | Path, replicas: Sequence[Mapping[str, str]] | None = None, **keys: str) -> str:
    """Return a valid file with these top-level keys, and with these replicas. All other settings stay; comments do not.

    A replica that the file has by that name keeps its other keys.
    """
    old = parse_toml(decode(Path(path).read_bytes()))
    document = {"cluster": old.get("cluster", ""), **keys, **old, **keys}
    if replicas is not None:
        tables = {table["name"]: table for table in old.get("replica", ())}
        document["replica"] = [{**tables.get(each["name"], {}), **each} for each in replicas]
        for key in ("leader", "raft"):
            if all(each["name"] != document.get(key, {}).get("preferred") for each in replicas):
                document.get(key, {}).pop("preferred", None)
    return "".join(_lines(document, ""))


def has_comments(path: str | Path) -> bool:
    """True if a valid file has a `#` outside its strings."""
    return Path(path).read_bytes().count(b"#") > rewritten(path).count("#")


def _lines(table: Mapping[str, Any], prefix: str) -> Iterator[str]:
    nested = []
    for key, value in table.items():
        if isinstance(value, dict):
            nested.append((f"[{prefix}{key}]", key, value))
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            nested += [(f"[[{prefix}{key}]]", key, each) for each in value]
        else:
            yield f"{key} = {json.dumps(value, ensure_ascii=False)}\n".replace("\x7f", r"\u007f")
    for heading, key, value in nested:
        yield f"\n{heading}\n"
        yield from _lines(value, f"{prefix}{key}.")
