"""The configuration of a running replica, and which of its settings a reload changes."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import fields, replace
from typing import Any, Final

from epaxos.errors import ConfigError
from epaxos.node.config.cluster import Config
from epaxos.node.config.security import UserConfig

RELOADED_LIMITS: Final = (
    *("connections", "client_reply_bytes", "client_output_bytes", "client_output_total_bytes", "memory_bytes"),
    "script_steps",
)
"""The limits that a reload changes. The engine and the links keep the limits with which they started."""


class LiveConfig:
    """The configuration in use, and the parts of a replica that follow it. It outlasts an incarnation."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.has_failed = False
        """True after a refused reload, until a reload succeeds."""
        self.difference = ""
        """How the file differs from the users and passwords in use, or an empty text."""
        self._followers: list[Callable[[Config], None]] = []

    def status(self) -> dict[str, bool]:
        """Return the fields for the status."""
        return {"reload_failed": self.has_failed, "reload_needed": bool(self.difference)}

    @contextmanager
    def following(self, follower: Callable[[Config], None]) -> Iterator[None]:
        """Call `follower` with the configuration now, and with each new one while the block lasts."""
        follower(self.config)
        self._followers.append(follower)
        try:
            yield
        finally:
            self._followers.remove(follower)

    def set(self, config: Config) -> None:
        """Use a configuration that `reloaded` has returned."""
        self.config = config
        for follower in self._followers:
            follower(config)


def reloaded(old: Config, new: Config) -> Config:
    """Return `old` with the settings of `new` that need no restart. Raises ConfigError if the reload is refused."""
    if new.cluster != old.cluster:
        raise ConfigError(f"the file is that of cluster {new.cluster!r}, not of {old.cluster!r}")
    if (old.users or old.password) and not (new.users or new.password):
        raise ConfigError("the file has no user and no password. Only a restart opens the replica to every client")
    if new.limits.memory_bytes != old.limits.memory_bytes and (warning := new.limits.memory_warning()):
        raise ConfigError(warning)
    return replace(
        old,
        password=new.password,
        next_password=new.next_password,
        users=new.users,
        trusted_network=old.trusted_network or new.trusted_network,  # only a start can refuse an open port
        limits=replace(old.limits, **{name: getattr(new.limits, name) for name in RELOADED_LIMITS}),
        observe=replace(old.observe, log_level=new.observe.log_level),
    )


def differences(old: Config, new: Config) -> list[str]:
    """Describe the settings that differ, without any secret. Raises ConfigError for an unreadable password.

    A running replica does not use `protocol`, `cluster_id` and `[login]`, so they do not count.
    """
    settings = "password next_password peer_key next_peer_key trusted_network secret sentinel tls leader"
    found = _differing(old, new, settings)
    found += ["replica"] * (old.replicas != new.replicas)
    found += [f"observe.{name}" for name in _differing(old.observe, new.observe)]
    found += [f"limits.{name} = {getattr(new.limits, name)}" for name in _differing(old.limits, new.limits)]
    before, after = ({user.name: user for user in each.users} for each in (old, new))
    for name in before | after:
        if name not in before or name not in after:
            found.append(f"user {name} {'added' if name in after else 'removed'}")
        else:
            found += _user_differences(before[name], after[name])
    return found


def _user_differences(old: UserConfig, new: UserConfig) -> Iterator[str]:
    """Describe a user's changes. Rights are spelled out, since a file cut off before `prefixes` grants all keys."""
    if _differing(old, new, "role prefixes"):
        keys = ", ".join(repr(each.decode(errors="backslashreplace")) for each in new.prefixes) or "all keys"
        yield f"user {new.name} now has the role {new.role} for {keys}"
    if old.passwords != new.passwords:
        yield f"passwords of user {new.name}"


def _differing(old: Any, new: Any, names: str = "") -> list[str]:
    """Return the fields among `names`, or among all fields, in which two dataclasses differ."""
    compared = names.split() or [each.name for each in fields(old)]
    return [name for name in compared if getattr(old, name) != getattr(new, name)]
