"""`epaxos members --toml`: the `[[replica]]` tables for the current members."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from epaxos.errors import ConfigError
from epaxos.quorums import MAX_REPLICAS

Table = dict[str, Any]

_ADDRESSES: Final = ("peer", "client")


def current_tables(rows: Sequence[Mapping[str, Any]], listed: Sequence[Table]) -> tuple[list[Table], list[str]]:
    """Return the tables of the new file, and a warning for each doubt.

    `rows` are the members as a replica describes them, the voters first. `listed` are the tables of the old file.
    Raises ConfigError if no valid file can hold the voters.
    """
    old = {table["name"]: table for table in listed}
    tables: dict[str, Table] = {}
    warnings: list[str] = []
    for row in rows:
        name = row["name"]
        if name in tables or row["role"] == "removed":
            continue
        table = _table(row, old.get(name, {}), warnings)
        if not (why := _refusal_reason(table, list(tables.values()))):
            tables[name] = table
        elif row["role"] == "voter":
            advice = "Start the voter that is down, or take its vote with `epaxos members remove NAME`"
            raise ConfigError(f"no valid file can list the voter {name}: {why}. {advice}")
        else:
            warnings.append(f"the {row['role']} {name} is left out: {why}")
    for name, table in old.items():
        if all(row["name"] != name for row in rows):
            why = "it is no voter, and is not connected. `read_replica = true` keeps the table of a read replica"
            if table.get("read_replica") and not (why := _refusal_reason(table, list(tables.values()))):
                tables[name] = table
            else:
                warnings.append(f"{name} is left out: {why}")
    return list(tables.values()), warnings


def _table(row: Mapping[str, Any], old: Table, warnings: list[str]) -> Table:
    """Return the table of a member. The listen addresses of the old table hold only while its addresses do."""
    name = row["name"]
    table = {"name": name, **{key: row[key] or old.get(key, "") for key in _ADDRESSES}}
    listen = {key: old[key] for key in old if key not in (*table, "read_replica")}
    if any(table[key] != old.get(key) for key in _ADDRESSES):
        if row.get("listen") is None and listen:
            warnings.append(f"{name} has moved, and did not tell its {', '.join(listen)}: add them for its new machine")
        listen = row.get("listen") or {}
    if row["role"] == "read replica" and not old.get("read_replica"):
        warnings.append(f"{name} is now declared a read replica: releases up to 0.2.0 refuse that key")
    if row["role"] == "read replica" or (row["role"] != "voter" and old.get("read_replica")):
        return {**table, **listen, "read_replica": True}
    return {**table, **listen}


def _refusal_reason(table: Table, others: Sequence[Table]) -> str:
    """Return why a file cannot have this table beside the others, or an empty text."""
    for address in (table[key] for key in _ADDRESSES):
        if not address:
            return "its addresses are not known"
        for other in others:
            if address in (other[key] for key in _ADDRESSES) and not address.endswith(":0"):
                return f"{other['name']} has its address {address} too"
    if sum(not each.get("read_replica") for each in (*others, table)) > MAX_REPLICAS:
        return f"a file has at most {MAX_REPLICAS} replicas beside its read replicas"
    return ""
