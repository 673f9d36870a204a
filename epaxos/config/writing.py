"""Write a `cluster.toml` anew, after the members or the protocol have changed."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from epaxos.config.text_file import decode, parse_toml


def replica_tables(path: str | Path) -> list[dict[str, Any]]:
    """Return the `[[replica]]` tables of a valid file."""
    return list(_document(path)["replica"])


def rewritten(path: str | Path, replicas: Sequence[Mapping[str, Any]] | None = None, **keys: str) -> str:
    """Return a file with these top-level keys and these `[[replica]]` tables. Other settings stay; comments do not."""
    old = _document(path)
    document = {"cluster": old.get("cluster", ""), **keys, **old, **keys}
    if replicas is not None:
        document["replica"] = list(replicas)
        voters = [each["name"] for each in replicas if not each.get("read_replica")]
        for key in ("leader", "raft"):
            if document.get(key, {}).get("preferred") not in voters:
                document.get(key, {}).pop("preferred", None)
    return "".join(_lines(document, ""))


def has_comments(path: str | Path) -> bool:
    """True if a valid file has a `#` outside its strings."""
    return Path(path).read_bytes().count(b"#") > rewritten(path).count("#")


def _document(path: str | Path) -> dict[str, Any]:
    return parse_toml(decode(Path(path).read_bytes()))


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
