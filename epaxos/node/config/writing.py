"""Rewrites a `cluster.toml` after the members or the protocol have changed, keeping its comments and layout."""

from collections.abc import Mapping, MutableSequence, Sequence
from pathlib import Path
from typing import Any

import tomlkit

from epaxos.node.config.text_file import decode


def replica_tables(path: str | Path) -> list[dict[str, Any]]:
    """Return the `[[replica]]` tables of a valid file."""
    return list(_document(path).unwrap()["replica"])


def rewritten(path: str | Path, replicas: Sequence[Mapping[str, Any]] | None = None, **keys: str) -> str:
    """Return a valid file with these top-level keys and these `[[replica]]` tables. All other settings stay."""
    document = _document(path)
    document.update(keys)
    if replicas is not None:
        _set_tables(document["replica"], replicas)
        voters = [each["name"] for each in replicas if not each.get("read_replica")]
        for key in ("leader", "raft"):
            if document.get(key, {}).get("preferred") not in (None, *voters):
                del document[key]["preferred"]
    return str(document.as_string())


def _document(path: str | Path) -> Any:
    return tomlkit.parse(decode(Path(path).read_bytes()).rstrip("\n") + "\n")  # a table may follow its last line


def _set_tables(tables: MutableSequence[Any], wanted: Sequence[Mapping[str, Any]]) -> None:
    """Change the tables in place, so that a replica that stays keeps its comments."""
    names = [each["name"] for each in wanted]
    for at in reversed(range(len(tables))):
        if tables[at]["name"] not in names:
            del tables[at]
    for at, values in enumerate(wanted):
        found = [each["name"] for each in tables]
        if values["name"] not in found:
            tables.insert(at, dict(values))
        elif found[at] != values["name"]:
            tables.insert(at, tables.pop(found.index(values["name"])))
        table = tables[at]
        for key in table.keys() - values.keys():
            del table[key]
        table.update({key: value for key, value in values.items() if table.get(key) != value})
