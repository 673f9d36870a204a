"""The configuration of a cluster, read from one file. Only this package knows its keys.

`Config.load` reads `cluster.toml`, the same on every machine, and checks all of it before anything starts. An error
names the key, its line, the value and what is allowed. For an unknown key it names the nearest match.
"""

import dataclasses
import difflib
import hashlib
import re
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from epaxos.errors import ConfigError
from epaxos.ids import ReplicaId
from epaxos.net.address import Address
from epaxos.node.config.limits import BadValue, LimitsConfig, dotted
from epaxos.node.config.older import pickled_by_name
from epaxos.node.config.security import (
    DEFAULT_USER,
    PREFIX_BYTES_MAX,
    PREFIXES_MAX,
    ROLES,
    LoginConfig,
    Secret,
    TlsConfig,
    UserConfig,
    read_peer_key,
)
from epaxos.node.config.text_file import decode, parse_toml
from epaxos.node.config.toml_lines import KeyPath, key_lines
from epaxos.packing import SECRET_BYTES
from epaxos.protocols.registry import DEFAULT_PROTOCOL, PROTOCOLS, installed, offered
from epaxos.quorums import MAX_REPLICAS

NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")
_NAME_ALLOWED: Final = "1 to 64 letters, digits, '-' or '_'"
_KEY: Final = re.compile(r"\s*[\w-]*(\s*\.\s*[\w-]*)*\s*")
_HARMLESS: Final = re.compile(
    r"(?!.*(pass|secret))(cluster|leader|limit|protocol|raft|replica|tls|trusted)[\w.]*=[\w.:\[\]-]*"
)
"""Matches an override that an error may quote. Any other override may be a secret under a mistyped key."""
LOG_LEVELS: Final = ("info", "warning", "error")


@pickled_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaConfig:
    """One member of the cluster."""

    name: str
    """The name in logs, status and metrics."""
    peer: Address
    """The address for the other replicas."""
    client: Address
    """The address for Redis clients and the native client."""
    peer_listen: Address | None = None
    """The address to listen on for other replicas, if it is not `peer`."""
    client_listen: Address | None = None
    """The address to listen on for clients, if it is not `client`."""
    http: Address | None = None
    """The address to listen on for health checks and Prometheus."""
    read_replica: bool = False
    """True if it serves stale reads and never votes."""

    @property
    def is_endpoint(self) -> bool:
        """True if only the replica's address is known, which then serves as its name. Any replica may answer there."""
        return self.name == str(self.client)

    @property
    def peers_at(self) -> Address:
        """The address on which it listens for other replicas."""
        return self.peer_listen or self.peer

    @property
    def clients_at(self) -> Address:
        """The address on which it listens for clients."""
        return self.client_listen or self.client

    def addresses(self) -> str:
        """Return both addresses for people, with the ones to listen on if they differ."""
        ways = (("peers", self.peer, self.peer_listen), ("clients", self.client, self.client_listen))
        return ", ".join(f"{kind} {at}" + (f" through {listen}" if listen else "") for kind, at, listen in ways)


@pickled_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class ObserveConfig:
    """The settings for the event log, and for the measurements that a replica reports beyond totals."""

    keys: tuple[str, ...] = ()
    """Keys whose commands are counted separately."""
    log_level: str = "info"
    """The event log of `epaxos replica` leaves out the levels below this one of `LOG_LEVELS`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderConfig:
    """Settings for a protocol with a leader."""

    preferred: str | None = None
    """The name of the replica that should lead. None means any."""


RaftConfig: Final = LeaderConfig
"""Older pickles have this name."""


@pickled_by_name
@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The validated configuration of a cluster. In a running cluster, the stored members and protocol override it."""

    cluster: str
    replicas: tuple[ReplicaConfig, ...]
    """In the order of the file, but with the read replicas last. So an initial member's position is its lane."""
    protocol: str = DEFAULT_PROTOCOL
    secret: bytes = field(default=b"", repr=False)
    """The 16 bytes that key the hash of keys, equal at all replicas. If empty, they are derived from the cluster's
    name."""
    password: bytes | None = field(default=None, repr=False)
    """The password of the user `default`, an admin, or None."""
    password_source: Secret | None = field(default=None, repr=False, compare=False)
    """Where `password` was read, so that a client can read it again."""
    next_password: bytes | None = field(default=None, repr=False)
    """See `UserConfig.next_password`."""
    peer_key: Secret | None = None
    """The secret from which replicas derive their certificates, and by which a client that has it verifies them."""
    next_peer_key: Secret | None = None
    """A second key whose certificates are trusted, while the cluster moves from one key to another."""
    trusted_network: bool = False
    """True if ports beyond the loopback may be open. See `node/security/exposure.py`."""
    users: tuple[UserConfig, ...] = ()
    login: LoginConfig = field(default_factory=LoginConfig)
    tls: TlsConfig | None = None
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    observe: ObserveConfig = field(default_factory=ObserveConfig)
    leader: LeaderConfig = field(default_factory=LeaderConfig)
    cluster_id: str = ""
    """The id of an existing cluster. With it a replica on an empty directory joins, and never bootstraps a cluster."""
    sentinel: bool = False
    """True if the replicas answer as Redis Sentinels, and close connections to make clients fail over."""
    is_pinned: bool = field(default=False, repr=False)
    """True if a client uses only these replicas, and does not follow changes of the members. `only` sets it."""
    is_of_endpoints: bool = field(default=False, repr=False)
    """True if a client was given addresses in the place of a file. Then `cluster` is empty if it is not known."""

    def __post_init__(self) -> None:
        if not NAME.fullmatch(self.cluster) and (self.cluster or not self.is_of_endpoints):
            raise BadValue(("cluster",), self.cluster, _NAME_ALLOWED)
        if self.cluster_id and not NAME.fullmatch(self.cluster_id):
            raise BadValue(("cluster_id",), self.cluster_id, "the id that `epaxos members --toml` prints")
        if self.protocol not in PROTOCOLS and self.protocol not in offered():
            allowed = f"one of: {', '.join(installed())}. Another one is not installed here: install its package"
            raise BadValue(("protocol",), self.protocol, allowed)
        is_partial = self.is_pinned or self.is_of_endpoints
        if not (is_partial and self.replicas) and not 1 <= len(self.voters) <= MAX_REPLICAS:
            beside = " beside its read replicas" if len(self.voters) < self.n else ""
            raise ConfigError(f"{self.n} [[replica]] tables: a cluster has 1 to {MAX_REPLICAS} replicas{beside}")
        if not self.is_of_endpoints:
            _check_replicas(self.replicas)
        if self.sentinel and not is_partial:
            _check_announced(self.replicas)
        object.__setattr__(self, "replicas", tuple(sorted(self.replicas, key=lambda each: each.read_replica)))
        _check_users(self.users, has_default=self.password is not None)
        if self.next_password is not None and self.password is None:
            raise BadValue(("next_password",), "…", "absent without a `password`")
        _check_peer_keys(self.peer_keys)
        if self.login.user:
            _check_user_name(self.login.user, ("login", "user"))
        if (name := self.leader.preferred) is not None and name not in self.names:
            raise BadValue(("leader", "preferred"), name, f"the name of a replica{nearest(name, self.names)}")
        if name is not None and name not in self.voters:
            raise BadValue(("leader", "preferred"), name, "the name of a voter: a read replica never leads")
        if not self.secret:
            object.__setattr__(self, "secret", derive_secret(self.cluster))
        if len(self.secret) != SECRET_BYTES:
            raise ConfigError(f"the secret has {len(self.secret)} bytes, not {SECRET_BYTES}")

    @classmethod
    def load(cls, path: str | Path, overrides: Iterable[str] = ()) -> Config:
        """Read a file, then apply `key=value` overrides. Raises ConfigError, which says where and what is allowed."""
        try:
            text = decode(Path(path).read_bytes())
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror or error}") from None
        except ConfigError as error:
            raise ConfigError(f"{path}: {error}") from None
        return cls.parse(text, source=str(path), overrides=overrides)

    @classmethod
    def of(cls, config: Config | str | Path) -> Config:
        """Return a configuration as it is, or load it from a file."""
        return config if isinstance(config, Config) else cls.load(config)

    @classmethod
    def parse(cls, text: str, *, source: str = "cluster.toml", overrides: Iterable[str] = ()) -> Config:
        """Parse the text of a file, as `load` does. `source` is its name in errors, and the base of its paths."""
        return parsed(text, source, overrides, lambda secret: secret.value)

    @property
    def n(self) -> int:
        """The number of replicas, read replicas included."""
        return len(self.replicas)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the replicas, by id."""
        return tuple(replica.name for replica in self.replicas)

    @property
    def voters(self) -> tuple[str, ...]:
        """The names of the replicas that are not read replicas, by id. They bootstrap a new cluster."""
        return tuple(replica.name for replica in self.replicas if not replica.read_replica)

    @property
    def needs_login(self) -> bool:
        """True if there is a password or a user. Otherwise every client is an admin."""
        return self.password is not None or bool(self.users)

    @property
    def peer_keys(self) -> dict[str, Secret]:
        """`peer_key` and then `next_peer_key`, by these names, as far as they are set."""
        return {setting: key for setting in _PEER_KEYS if (key := getattr(self, setting)) is not None}

    @property
    def clients_use_peer_key(self) -> bool:
        """True if a client with this file gets its TLS from `peer_key`: `[tls]` neither demands nor forbids TLS."""
        return self.peer_key is not None and (self.tls is None or self.tls.clients == "optional")

    @property
    def peer_tls(self) -> str:
        """The mode of TLS between replicas, one of `PEER_MODES`."""
        if self.tls is not None:
            return self.tls.peers
        return "off" if self.peer_key is None else "required"

    @property
    def client_tls(self) -> str:
        """The mode of TLS on the client port, one of `CLIENT_MODES`."""
        return "off" if self.tls is None else self.tls.clients

    @property
    def tls_files(self) -> TlsConfig | None:
        """What the files of `[tls]` are for. With a `peer_key` they serve only the client port."""
        if self.tls is None or self.peer_key is None:
            return self.tls
        return dataclasses.replace(self.tls, peers="off")

    @property
    def preferred(self) -> ReplicaId | None:
        """The replica that should lead, for a protocol that has a leader. None means any."""
        name = self.leader.preferred
        return None if name is None else self.id_of(name)

    def id_of(self, name: str) -> ReplicaId:
        """Return the id of a replica. Raises ConfigError with the nearest match."""
        if name not in self.names:
            if self.replicas[0].is_endpoint:
                raise ConfigError(f"{name!r} is none of the endpoints: put the address of the nearest replica first")
            raise ConfigError(f"no replica {name!r} in cluster {self.cluster!r}{nearest(name, self.names)}")
        return self.names.index(name)

    def replica(self, name: str) -> ReplicaConfig:
        """Return a replica by its name. Raises ConfigError as `id_of`."""
        return self.replicas[self.id_of(name)]

    def only(self, name: str, client: Address | None = None) -> Config:
        """Return the configuration for a client of this replica only. Raises ConfigError as `id_of`.

        With its `client` address, the replica need not be in the file.
        """
        one = self.replica(name) if client is None else ReplicaConfig(name=name, peer=Address("", 0), client=client)
        return dataclasses.replace(self, replicas=(one,), is_pinned=True, leader=LeaderConfig())


def parsed(text: str, source: str, overrides: Iterable[str], value_of: Callable[[Secret], bytes]) -> Config:
    """Do the work of `Config.parse`. `value_of` reads the secrets at the top of the file."""
    try:
        document = parse_toml(text)
    except ConfigError as error:
        raise ConfigError(f"{source}: {error}") from None
    where = _Where(source, key_lines(text))
    for override in overrides:
        where.overridden[_override(document, override)] = f"--set {_shown(override)}"
    try:
        return _build(document, Path(source).absolute().parent, value_of)
    except (BadValue, _UnknownKey) as error:
        raise ConfigError(f"{where(error.path)}: {error}") from None
    except ConfigError as error:
        raise ConfigError(f"{source}: {error}") from None


def derive_secret(text: str) -> bytes:
    """Return the 16 bytes that key the hash of keys, from the secret in the file or the cluster's name."""
    return hashlib.blake2b(
        text.encode(errors="surrogateescape"), digest_size=SECRET_BYTES, person=b"epaxos key hash"
    ).digest()


def _check_replicas(replicas: Sequence[ReplicaConfig]) -> None:
    """Check that names and addresses are unique."""
    names: set[str] = set()
    addresses: dict[Address, str] = {}
    for at, replica in enumerate(replicas):
        if not NAME.fullmatch(replica.name):
            raise BadValue(("replica", at, "name"), replica.name, _NAME_ALLOWED)
        if replica.name in names:
            raise BadValue(("replica", at, "name"), replica.name, "unique in the cluster")
        names.add(replica.name)
        for role, address in (("peer", replica.peer), ("client", replica.client)):
            owner = addresses.setdefault(address, f"{replica.name}'s {role} address") if address.port else None
            if owner is not None and owner != f"{replica.name}'s {role} address":
                raise BadValue(("replica", at, role), str(address), f"unique; it is {owner} already")
        listen = replica.clients_at
        if listen.port and listen == replica.peers_at:
            raise BadValue(("replica", at, "client_listen"), str(listen), "another address than the one for peers")
        if replica.http and replica.http.port and replica.http in (listen, replica.peers_at):
            raise BadValue(("replica", at, "http"), str(replica.http), "another address than for peers and clients")


def _check_announced(replicas: Sequence[ReplicaConfig]) -> None:
    """Check that clients can connect to the addresses that Sentinels give them."""
    for at, replica in enumerate(replicas):
        if not replica.client.port or replica.client.host in ("0.0.0.0", "::"):
            allowed = "an address that clients can reach, with `sentinel = true`; `client_listen` is the one to bind"
            raise BadValue(("replica", at, "client"), str(replica.client), allowed)


def _check_user_name(name: str, path: KeyPath) -> None:
    if not NAME.fullmatch(name):
        user, colon, _ = name.partition(":")  # other programs take `user:password`
        raise BadValue(path, f"{user}:…" if colon else name, _NAME_ALLOWED)


def _check_peer_keys(keys: Mapping[str, Secret]) -> None:
    if keys and "peer_key" not in keys:
        raise BadValue(("next_peer_key",), "…", "absent without a `peer_key`")
    for setting, key in keys.items():
        if key.text:  # a file or a variable is read only by a program that uses the key
            read_peer_key(setting, key)


def _check_users(users: Sequence[UserConfig], *, has_default: bool) -> None:
    tags: set[int] = set()
    for at, user in enumerate(users):
        _check_user_name(user.name, ("user", at, "name"))
        if user.tag in tags or (has_default and user.name == DEFAULT_USER):
            raise BadValue(("user", at, "name"), user.name, f"unique; the top-level password is that of {DEFAULT_USER}")
        tags.add(user.tag)
        if user.role not in ROLES:
            raise BadValue(("user", at, "role"), user.role, f"one of: {', '.join(ROLES)}")
        if user.prefixes and user.role == "admin":
            raise BadValue(("user", at, "prefixes"), "…", "absent for an admin, whose backups hold all keys")
        for prefix in user.prefixes:
            if not 0 < len(prefix) <= PREFIX_BYTES_MAX or prefix.startswith(b"\0") or prefix.endswith(b"*"):
                allowed = f"the first 1 to {PREFIX_BYTES_MAX} bytes of keys, without a leading NUL or a final '*'"
                raise BadValue(("user", at, "prefixes"), prefix.decode(errors="replace"), allowed)


# --------------------------------------------------------------------------------------- from the document of a file


class _UnknownKey(ConfigError):
    """An unknown key at `path`."""

    def __init__(self, path: KeyPath, known: Iterable[str]) -> None:
        *table, name = path
        prefix = f"{dotted(tuple(table))}." if table else ""
        hint = nearest(str(name), known, prefix)
        if name == "commit_quorum":
            hint = "; the cluster stores it: run `epaxos protocol paxos --commit-quorum N`"
        elif name in _TOP and table:
            hint = f"; {name} belongs at the top of the file, before all tables"
        elif name in _HOMES:
            hint = f"; did you mean {_HOMES[name]}.{name}?"
        super().__init__(f"unknown key {dotted(path)}{hint}")
        self.path = path


@dataclass(slots=True)
class _Where:
    """Finds where the value of a path was written."""

    source: str
    lines: Mapping[KeyPath, int]
    overridden: dict[KeyPath, str] = field(default_factory=dict)

    def __call__(self, path: KeyPath) -> str:
        if path in self.overridden:
            return self.overridden[path]
        for end in range(len(path), 0, -1):
            if path[:end] in self.lines:
                return f"{self.source}:{self.lines[path[:end]]}"
        return self.source


_TOP: Final = (
    "cluster",
    "cluster_id",
    "protocol",
    "sentinel",
    "secret",
    "password",
    "next_password",
    "peer_key",
    "next_peer_key",
    "trusted_network",
    "replica",
    "user",
)
_PASSWORDS: Final = ("password", "next_password")
_PEER_KEYS: Final = ("peer_key", "next_peer_key")
_TABLES: Final = ("limits", "observe", "leader", "raft", "tls", "login")
"""The names of the plain tables, as opposed to the arrays `[[replica]]` and `[[user]]`."""
_REPLICA: Final = tuple(each.name for each in dataclasses.fields(ReplicaConfig))
_HOMES: Final = {"preferred": "leader"} | {each.name: "limits" for each in dataclasses.fields(LimitsConfig)}
"""For each key that is easily misplaced, the table to which it belongs."""


def _build(document: Mapping[str, Any], base: Path, value_of: Callable[[Secret], bytes]) -> Config:
    _known(document, (), _TOP + _TABLES)
    values: dict[str, Any] = {"cluster": _string(_required(document, (), "cluster"), ("cluster",))}
    values |= {key: _string(document[key], (key,)) for key in ("cluster_id", "protocol") if key in document}
    values |= {key: _boolean(document[key], (key,)) for key in ("sentinel", "trusted_network") if key in document}
    values |= {key: _secret(document[key], (key,), base) for key in _PEER_KEYS if key in document}
    if "secret" in document:
        secret = value_of(_secret(document["secret"], ("secret",), base))
        values["secret"] = derive_secret(secret.decode(errors="surrogateescape"))
    sources = {key: _secret(document[key], (key,), base) for key in _PASSWORDS if key in document}
    values |= {key: value_of(source) for key, source in sources.items()} | {"password_source": sources.get("password")}
    if "tls" in document:
        values["tls"] = _tls(_table(document, "tls"), base)
    values["users"] = tuple(_users(document.get("user", []), base))
    values["login"] = _login(_table(document, "login"), base)
    tables = document.get("replica", [])
    if not isinstance(tables, list):
        raise BadValue(("replica",), tables, "written as [[replica]], one table for every member")
    values["replicas"] = tuple(_replica(table, ("replica", at), len(tables)) for at, table in enumerate(tables))
    values["limits"] = _limits(_table(document, "limits"))
    values["observe"] = _observe(_table(document, "observe"))
    leader, stored = _leader(document, "leader"), _leader(document, "raft")  # older files call the table `raft`
    return Config(**values, leader=leader if leader.preferred else stored)


def _replica(table: Any, path: KeyPath, n: int) -> ReplicaConfig:
    if not isinstance(table, dict):
        raise BadValue(path, table, "a table")
    _known(table, path, _REPLICA)
    name = _string(_required(table, path, "name"), (*path, "name"))
    peer, client = (_address(_required(table, path, role), (*path, role)) for role in ("peer", "client"))
    if peer.port == 0 and n > 1:
        raise BadValue((*path, "peer"), str(peer), "an address with a fixed port: the other replicas must find it")
    listen = {
        key: _address(table[key], (*path, key)) for key in ("peer_listen", "client_listen", "http") if key in table
    }
    read_replica = _boolean(table.get("read_replica", False), (*path, "read_replica"))
    return ReplicaConfig(name=name, peer=peer, client=client, read_replica=read_replica, **listen)


def _secret(value: Any, path: KeyPath, base: Path) -> Secret:
    match value:
        case "":
            raise BadValue(path, value, "a non-empty string, or absent")
        case str():
            return Secret(value.encode(errors="surrogateescape"))
        case {"file": file} if len(value) == 1:
            return Secret(file=base / _file(file, (*path, "file")))
        case {"env": str(name)} if len(value) == 1:
            return Secret(env=name)
    raise BadValue(path, "…", 'a string, { file = "PATH" } or { env = "NAME" }')


def _file(value: Any, path: KeyPath) -> str:
    if not (text := _string(value, path)) or "\0" in text:
        raise BadValue(path, value, "a path")
    if "-----BEGIN" in text:
        raise BadValue(path, "…", "the path of a file, not its content")
    return text


def _users(tables: Any, base: Path) -> Iterable[UserConfig]:
    if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        raise BadValue(("user",), "…", "written as [[user]], one table for every user")
    for at, table in enumerate(tables):
        path = ("user", at)
        _known(table, path, [each.name for each in dataclasses.fields(UserConfig)])
        name, role = (_string(_required(table, path, key), (*path, key)) for key in ("name", "role"))
        texts = table.get("prefixes", ())
        if "prefixes" in table and not (isinstance(texts, list) and 0 < len(texts) <= PREFIXES_MAX):
            raise BadValue((*path, "prefixes"), texts, f"an array of 1 to {PREFIXES_MAX} strings, or absent")
        prefixes = tuple(_string(text, (*path, "prefixes")).encode() for text in texts)
        _required(table, path, "password")
        passwords = {key: _secret(table[key], (*path, key), base) for key in _PASSWORDS if key in table}
        yield UserConfig(name=name, role=role, prefixes=prefixes, **passwords)


def _login(table: Mapping[str, Any], base: Path) -> LoginConfig:
    _known(table, ("login",), ("user", "password"))
    return LoginConfig(
        user=_string(table["user"], ("login", "user")) if "user" in table else None,
        password=_secret(table["password"], ("login", "password"), base) if "password" in table else None,
    )


def _tls(table: Mapping[str, Any], base: Path) -> TlsConfig:
    _known(table, ("tls",), [each.name for each in dataclasses.fields(TlsConfig)])
    texts = {key: value if key in ("peers", "clients") else _file(value, ("tls", key)) for key, value in table.items()}
    return TlsConfig(dir=base / texts.pop("dir", "certs"), **texts)


def _limits(table: Mapping[str, Any]) -> LimitsConfig:
    _known(table, ("limits",), [each.name for each in dataclasses.fields(LimitsConfig)])
    return LimitsConfig(**table)


def _observe(table: Mapping[str, Any]) -> ObserveConfig:
    _known(table, ("observe",), [each.name for each in dataclasses.fields(ObserveConfig)])
    keys = table.get("keys", [])
    if not isinstance(keys, list) or not all(isinstance(key, str) for key in keys):
        raise BadValue(("observe", "keys"), keys, "an array of strings")
    if (level := table.get("log_level", LOG_LEVELS[0])) not in LOG_LEVELS:
        raise BadValue(("observe", "log_level"), level, f"one of: {', '.join(LOG_LEVELS)}")
    return ObserveConfig(keys=tuple(keys), log_level=level)


def _leader(document: Mapping[str, Any], name: str) -> LeaderConfig:
    table = _table(document, name)
    _known(table, (name,), [each.name for each in dataclasses.fields(LeaderConfig)])
    preferred = table.get("preferred")
    return LeaderConfig(preferred=None if preferred is None else _string(preferred, (name, "preferred")))


def _table(document: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    table = document.get(name, {})
    if not isinstance(table, dict):
        raise BadValue((name,), "…" if name == "login" else table, f"a table, written as [{name}]")
    return table


def _known(table: Mapping[str, Any], path: KeyPath, known: Iterable[str]) -> None:
    known = list(known)
    for key in table:
        if key not in known:
            raise _UnknownKey((*path, key), known)


def _required(table: Mapping[str, Any], path: KeyPath, key: str) -> Any:
    if key not in table:
        raise BadValue((*path, key), None, "given")
    return table[key]


def _string(value: Any, path: KeyPath) -> str:
    if not isinstance(value, str):
        raise BadValue(path, value, "a string")
    return value


def _boolean(value: Any, path: KeyPath) -> bool:
    if not isinstance(value, bool):
        raise BadValue(path, value, "true or false")
    return value


def _address(value: Any, path: KeyPath) -> Address:
    try:
        return Address.parse(_string(value, path), to_listen=path[-1] not in ("peer", "client"))
    except ValueError as error:
        raise BadValue(path, value, f"an address ({error})") from None


def _override(document: dict[str, Any], override: str) -> KeyPath:
    """Put `key=value` into the document and return its path. Replicas go by name: `replica.CA.client=…`."""
    key, equals, text = override.partition("=")
    names = [part.strip() for part in key.split(".")]
    if not equals or not all(names) or not _KEY.fullmatch(key):
        raise ConfigError(f"--set {_shown(override)}: expected key=value, such as limits.window=512")
    value = _value(text.strip())
    if names[0] == "replica":
        return _override_replica(document, override, names[1:], value)
    if len(names) > 2 or (len(names) == 1 and names[0] in _TABLES):
        raise ConfigError(f"--set {_shown(override)}: expected key=value, such as limits.window=512")
    if len(names) == 1:
        document[names[0]] = value
        return (names[0],)
    if names[0] not in _TABLES:
        raise ConfigError(f"--set {_shown(override)}: {_UnknownKey((names[0],), (*_TABLES, 'replica'))}")
    table = document.setdefault(names[0], {})
    if isinstance(table, dict):
        table[names[1]] = value
    return tuple(names)


def _override_replica(document: Mapping[str, Any], override: str, names: Sequence[str], value: Any) -> KeyPath:
    tables = document.get("replica", [])
    known = [str(table.get("name")) for table in tables if isinstance(table, dict)] if isinstance(tables, list) else []
    if len(names) != 2 or names[0] not in known:
        hint = nearest(names[0], known) if names else ""
        raise ConfigError(f"--set {_shown(override)}: expected replica.NAME.key=value with the name of a replica{hint}")
    at = known.index(names[0])
    tables[at][names[1]] = value
    return ("replica", at, names[1])


def _shown(override: str) -> str:
    """Return an override for an error, without a value that may be a secret."""
    key = _KEY.match(override)
    assert key is not None
    name = key[0].strip()
    if _HARMLESS.fullmatch(override) or name == override:
        return override
    return f"{name}=…" if override[key.end() :].startswith("=") else f"{name}…"


def _value(text: str) -> Any:
    """Return the text as a TOML value if it is one, else as it is, so that `--set cluster=shop` needs no quotes."""
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text


def nearest(name: str, known: Iterable[str], prefix: str = "") -> str:
    """Return the hint after an unknown name: the most similarly spelled known name, or else all known names."""
    known = list(known)
    found = difflib.get_close_matches(name, known, n=1, cutoff=0.5)
    if found:
        return f"; did you mean {prefix}{found[0]}?"
    return f"; known: {', '.join(known)}" if known else ""
