"""Every key of `cluster.toml`, explained for people."""

from typing import Final, NamedTuple

from epaxos.node.config.limits import SHARED_LIMITS, explain_limits
from epaxos.node.config.reload import RELOADED_LIMITS
from epaxos.node.config.security import PEER_KEY_BYTES_MIN, PREFIXES_MAX
from epaxos.protocols.registry import PROTOCOLS
from epaxos.quorums import MAX_REPLICAS


class KeyDoc(NamedTuple):
    """One key of `cluster.toml`, explained."""

    key: str
    allowed: str
    default: str
    """Empty if the key must be given."""
    about: str
    too_small: str = ""
    """The effect of a value near the low end of a range."""
    too_large: str = ""
    """The effect of a value near the high end of a range."""
    advanced: bool = False
    """True if the key only tunes a mechanism."""


_SECRET: Final = 'a non-empty string, { file = "PATH" } or { env = "NAME" }'
_PEM: Final = "the path of a PEM file, from `tls.dir`"

_KEYS: Final = (
    KeyDoc(
        "cluster",
        "1 to 64 letters, digits, '-' or '_'",
        "",
        "the name of the cluster: replicas and data of another one are refused",
    ),
    KeyDoc(
        "cluster_id",
        "the id that `epaxos members --toml` prints",
        "none",
        "set it once the cluster runs: a replica on an empty directory then always joins, and never bootstraps a "
        "second cluster",
    ),
    KeyDoc(
        "protocol",
        ", ".join(f'"{name}"' for name in PROTOCOLS) + ", or one that a package offers",
        '"epaxos"',
        "the protocol of a new cluster; `epaxos protocol` switches a running one",
    ),
    KeyDoc(
        "sentinel",
        "true or false",
        "false",
        "replicas answer as Redis Sentinels, with a site as the name of a master; they close the connections of "
        "Redis clients to make them fail over and return",
    ),
    KeyDoc(
        "secret",
        _SECRET,
        "the name of the cluster",
        "the key of the hash that finds conflicts, so that no client can make keys collide on purpose; "
        "the same at every replica, and never changed once there is data",
    ),
    KeyDoc(
        "password",
        _SECRET,
        "none",
        "clients must give it with AUTH or HELLO before any other command; the native client does so automatically; "
        "it belongs to the user `default`, an admin; it gives a native client TLS, so make it long and random, as by "
        "`openssl rand -hex 32`; a Redis client without TLS sends it in clear text",
    ),
    KeyDoc("next_password", _SECRET, "none", "as `user.next_password`, for the user `default`"),
    KeyDoc(
        "peer_key",
        f"{_SECRET}; at least {PEER_KEY_BYTES_MIN} random characters",
        "none",
        "replicas derive the certificates of their mutual TLS from it, and the files of [tls] then serve only clients; "
        "the commands and native clients whose file has it use TLS too; the same at every replica; whoever has it can "
        "read and change all data, so give it to no client that is not an admin",
    ),
    KeyDoc(
        "next_peer_key",
        "as `peer_key`",
        "none",
        "a second key whose certificates replicas and clients trust, while the cluster moves to it",
    ),
    KeyDoc(
        "trusted_network",
        "true or false",
        "false",
        "lets a replica listen beyond the loopback without a `password` or users, and without `peer_key` or [tls]; "
        "whoever reaches such a port can read and change all data; SIGHUP can switch it on; in the file of a native "
        "client, it switches off the TLS that comes from a password",
    ),
    KeyDoc(
        "replica.name",
        "1 to 64 letters, digits, '-' or '_', unique",
        "",
        f"one [[replica]] table a member, 1 to {MAX_REPLICAS} voters; it appears in logs, status and metrics; "
        "a new cluster needs the same tables in the same order everywhere, and `epaxos members` changes a running one",
    ),
    KeyDoc("replica.peer", "host:port or [v6]:port, unique", "", "the address for the other replicas"),
    KeyDoc(
        "replica.client",
        "host:port or [v6]:port, unique; port 0 lets the system choose",
        "",
        "the address for Redis clients and the native client",
    ),
    KeyDoc(
        "replica.peer_listen",
        "host:port or [v6]:port",
        "`replica.peer`",
        "the listen address for peers, when `replica.peer` is not an address of its machine: in a container or "
        "behind NAT, such as `*:7400`, where `*` is every address in IPv4 and IPv6; only the replica itself reads it",
    ),
    KeyDoc("replica.client_listen", "host:port or [v6]:port", "`replica.client`", "the listen address for clients"),
    KeyDoc(
        "replica.http",
        "host:port or [v6]:port",
        "none",
        "the listen address for `/metrics`, `/livez`, `/readyz` and `/status`, such as `*:9400`; it has no TLS "
        "and no password, and changes nothing; `epaxos status` asks it while the replica loads its state",
    ),
    KeyDoc(
        "replica.read_replica",
        "true or false",
        "false",
        "the replica serves stale reads, as with `--read-replica`; it never bootstraps a cluster or votes, and "
        "`epaxos health` misses it when it is down",
    ),
    KeyDoc(
        "tls.peers",
        '"required", "optional" or "off"',
        '"required" with a [tls] table or a `peer_key`, else "off"',
        'mutual TLS between replicas; "optional" also talks to replicas without TLS, while a cluster moves to it',
    ),
    KeyDoc(
        "tls.clients",
        '"mutual", "required", "optional" or "off"',
        '"required" with a [tls] table, else "off"',
        'TLS with certificates on the client port; "mutual" also demands a client certificate; with "optional" '
        "replicas take both kinds of connection; a native client with `peer_key`, or with a password beyond the "
        'loopback, uses TLS unless its own file says "off"',
    ),
    KeyDoc("tls.dir", "a path, from the folder of this file", '"certs"', "the folder of certificates and keys"),
    KeyDoc(
        "tls.ca",
        _PEM,
        '"ca.crt"',
        'the trusted CAs, one or more; with `tls.peers = "off"` or a `peer_key` the default may be absent, '
        "and clients then trust the CAs of the system",
    ),
    KeyDoc("tls.cert", _PEM, '"replica-{name}.crt"', "the certificate of the replica `{name}`, then intermediate CAs"),
    KeyDoc("tls.key", _PEM, '"replica-{name}.key"', "the key of the replica `{name}`, without a passphrase"),
    KeyDoc("tls.client_cert", _PEM, '"client.crt"', "the certificate that native clients show, if it exists"),
    KeyDoc("tls.client_key", _PEM, '"client.key"', "the key of that certificate"),
    KeyDoc(
        "user.name",
        "1 to 64 letters, digits, '-' or '_', unique",
        "",
        "one [[user]] table a user; with any such table, every client must log in",
    ),
    KeyDoc("user.role", '"read", "write" or "admin"', "", "what the user may do; each role includes the ones before"),
    KeyDoc(
        "user.password",
        _SECRET,
        "",
        "a replica reads all passwords at its start and at SIGHUP, a client its own for each connection",
    ),
    KeyDoc("user.next_password", _SECRET, "none", "a second password that replicas accept, while clients move to it"),
    KeyDoc(
        "user.prefixes",
        f"an array of 1 to {PREFIXES_MAX} strings",
        "all keys",
        "the keys and channels of the user begin with one of these; not for an admin",
    ),
    KeyDoc("login.user", "the name of a user", "EPAXOS_USER, else `default`", "the user of native clients"),
    KeyDoc("login.password", _SECRET, "EPAXOS_PASSWORD, else the user's in this file", "the password of that user"),
    KeyDoc(
        "leader.preferred",
        "the name of a replica",
        "none",
        "the preferred leader, if the protocol has one; another leader hands over to it once it and enough "
        "voters to elect it have all entries; "
        "the best one has its nearest majority close to most clients (`epaxos topology bounds`)",
    ),
    KeyDoc(
        "observe.keys",
        "an array of strings",
        "[]",
        "keys whose commands are counted separately in the status and the metrics; HTTP shows their places, from 1",
    ),
    KeyDoc(
        "observe.log_level",
        '"info", "warning" or "error"',
        '"info"',
        "`epaxos replica` leaves out the events below this level; `--log-level` takes precedence",
    ),
)


def key_docs() -> tuple[KeyDoc, ...]:
    """Return every key, in the order of the file."""
    limits = [
        KeyDoc(
            f"limits.{doc.name}",
            f"{doc.range.low} to {doc.range.high} {doc.range.unit}{doc.range.or_word}",
            "unset" if doc.default is None else str(doc.default),
            doc.bounds
            + "; it must be equal at all replicas" * (doc.name in SHARED_LIMITS)
            + "; SIGHUP reloads it" * (doc.name in RELOADED_LIMITS),
            doc.too_small,
            doc.too_large,
            doc.advanced,
        )
        for doc in explain_limits()
    ]
    return (*_KEYS, *limits)


def key_text(doc: KeyDoc) -> str:
    """Return the paragraph about a key for a terminal."""
    lines = [
        f"{doc.key} (advanced: it only tunes, and the default suits nearly every cluster)" if doc.advanced else doc.key,
        f"  {doc.about}",
        f"  allowed: {doc.allowed}",
        f"  default: {doc.default or '(must be given)'}",
    ]
    if doc.too_small:
        lines += [f"  too small: {doc.too_small}", f"  too large: {doc.too_large}"]
    return "\n".join(lines)
