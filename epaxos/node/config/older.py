"""Pickles the tables of a configuration by the names of their fields. An older pickle has only a list of values."""

from collections.abc import Iterable
from dataclasses import MISSING, fields
from typing import Any, Final

from epaxos.errors import ConfigError

_LISTED: Final = {
    "Config": """cluster replicas protocol secret password password_source next_password peer_key trusted_network users
        login tls limits observe leader raft cluster_id sentinel is_pinned is_of_endpoints""",
    "ReplicaConfig": "name peer client peer_listen client_listen http read_replica",
    "ObserveConfig": "keys log_level",
    "UserConfig": "name role password next_password prefixes",
    "LimitsConfig": """window entangled_window hold_ms batch_commands batch_bytes batch_inflight batch_age_us near_us
        pending_commands pending_bytes flight_bytes lazy_us patience_us blocked_us retry_ms election_round_trips
        frame_bytes link_queue_bytes inbox_messages request_timeout_ms key_bytes value_bytes script_steps
        pipeline_commands client_reply_bytes client_output_bytes client_output_total_bytes connections
        handshake_timeout_ms reconnect_max_ms uncommitted_commands sessions session_idle_ms memory_bytes map_bytes
        reserve_bytes checkpoint_bytes snapshot_step_bytes pull_sccs log_bytes away_bytes scrub_ms freshness_ms""",
}
"""For each class: all fields that its lists have had, in their order."""
_CHANGED: Final = {
    "0.13.0": "raft peer_key trusted_network",
    "0.10.0": "flight_bytes",
    "0.6.0": "password_source script_steps",
    "0.5.0": "sentinel scrub_ms",
    "0.3.0": "next_password is_of_endpoints read_replica log_level election_round_trips",
    "0.2.0": "users login tls leader cluster_id is_pinned http hold_ms near_us memory_bytes pull_sccs",
    "0.1.0+3770731": """peer_listen client_listen patience_us uncommitted_commands reserve_bytes checkpoint_bytes
        snapshot_step_bytes log_bytes away_bytes freshness_ms""",
}
"""The fields that each release has added or, as `raft`, removed. No two lists of a class have the same length."""


def pickled_by_name[T](cls: type[T]) -> type[T]:
    """Let a frozen dataclass with slots load the pickles of earlier releases. Fields that they lack get defaults."""
    cls.__getstate__ = _state_of  # type: ignore[method-assign, assignment]
    cls.__setstate__ = _restore  # type: ignore[attr-defined]
    return cls


def _state_of(table: Any) -> dict[str, Any]:
    return {each.name: getattr(table, each.name) for each in fields(table)}


def _restore(table: Any, state: dict[str, Any] | list[Any]) -> None:
    if isinstance(state, list):
        state = dict(zip(_names(type(table).__name__, len(state)), state, strict=True))
    alias = state.get("raft")  # the older name of the table `leader`
    if alias is not None and state.get("leader", alias).preferred in (None, alias.preferred):
        state["leader"] = alias
    for each in fields(table):
        default = each.default if each.default_factory is MISSING else each.default_factory()
        object.__setattr__(table, each.name, state.get(each.name, default))


def _names(kind: str, count: int) -> Iterable[str]:
    """Return the fields in a list of this length."""
    absent = {"raft"}
    for changed in "", *_CHANGED.values():
        absent ^= {*changed.split()}
        if len(names := [each for each in _LISTED[kind].split() if each not in absent]) == count:
            return names
    raise ConfigError(f"no release has pickled a {kind} with {count} fields: load its cluster.toml")
