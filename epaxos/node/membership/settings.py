"""The settings that all replicas must share, and their comparison through reports.

A difference closes no link, so a setting can be changed by a reload or a rolling restart. It shows in the status, and
it blocks the promotion of a learner.

`role.py` adds the settings to this replica's report, and compares them with each peer's. Passwords travel as an
HMAC under a random key. An attacker with both can test guesses, so they are sent only where every link is TLS between
members, and neither appears in the status or the log.
"""

import hashlib
import hmac
import secrets
from contextlib import suppress
from typing import Final

from epaxos.errors import ConfigError
from epaxos.node.config import Config
from epaxos.node.config.limits import SHARED_LIMITS
from epaxos.node.peers.report import Report
from epaxos.node.peers.roster import Peer
from epaxos.runtime import cbor

_KEY_BYTES: Final = 32


class SharedSettings:
    """Holds the shared settings of this replica, and compares them and the passwords with those of peers."""

    def __init__(self, config: Config) -> None:
        users = sorted(config.users, key=lambda user: user.name)
        rights = cbor.dumps([(user.name, user.role, sorted(set(user.prefixes))) for user in users])
        self._values = {
            "password": "none" if config.password is None else "set",
            "user": hashlib.sha256(rights).hexdigest()[:16],
            "sentinel": str(config.sentinel).lower(),
            "tls.clients": config.client_tls,
            **{f"limits.{name}": str(getattr(config.limits, name)) for name in SHARED_LIMITS},
        }
        self._texts = tuple(f"{name}={value}" for name, value in self._values.items())
        self._passwords: bytes | None = None
        with suppress(ConfigError):  # a replica that cannot read the passwords opens no client port
            self._passwords = cbor.dumps([config.password, config.next_password, *(user.passwords for user in users)])
        self._key = self._mac = b""
        if self._passwords is not None and config.peer_tls == "required":
            self._key = secrets.token_bytes(_KEY_BYTES)
            self._mac = hmac.digest(self._key, self._passwords, "sha256")

    def add_to(self, report: Report) -> Report:
        """Return the report with this replica's settings."""
        return report._replace(settings=self._texts, passwords_key=self._key, passwords_mac=self._mac)

    def differences(self, peer: Peer) -> tuple[str, ...]:
        """Return the names of the settings that differ at a peer. A setting that its report lacks is not compared."""
        report = peer.report
        unequal = {each.partition("=")[0] for each in {*report.settings}.difference(self._texts)}
        names = tuple(filter(unequal.__contains__, self._values))
        if self._passwords is None or not report.passwords_mac or "password" in names or "user" in names:
            return names
        are_equal = hmac.digest(report.passwords_key, self._passwords, "sha256") == report.passwords_mac
        return names if are_equal else ("password", *names)
