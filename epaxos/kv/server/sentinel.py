"""The protocol of Redis Sentinel, by which unchanged clients find a replica. The name of a *master* is that of a site.

`sites.py` has the answers, and `failover.py` makes connected clients ask again.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from epaxos.kv import replies
from epaxos.kv.keyspace.channels import Channels
from epaxos.kv.server.context import Answer, Client, Context
from epaxos.kv.server.sites import Sites, Switch, Voter

CHANNELS: Final = frozenset(
    b"+switch-master switch-master +sdown -sdown +odown -odown +slave +sentinel +slave-reconf-done "
    b"+replica-reconf-done".split()
)
"""The channels on which clients follow a Sentinel. They connect to the addresses that they hear there, and send their
passwords. So no client's message is delivered on them."""
_SUBSCRIBED: Final = {b"subscribe": CHANNELS, b"psubscribe": CHANNELS | {b"[-+]sdown", b"[-+]odown"}}

_IS_OFF: Final = replies.error(b"ERR `epaxos replica` answers SENTINEL only with `sentinel = true` in cluster.toml")
_NO_SUCH_SITE: Final = replies.error(b"ERR No such master with that name")


def is_subscription(client: Client, args: Sequence[bytes]) -> bool:
    """True for a command that subscribes to nothing but Sentinel's channels.

    Every user may send it. It takes no place in the order, or a client would wait for a failing replica in order to
    hear that it fails.
    """
    return client.fails_over and (names := _SUBSCRIBED.get(args[0].lower())) is not None and names.issuperset(args[1:])


def announce(channels: Channels, sites: Sites, switch: Switch) -> None:
    """Tell the subscribers at this replica that an answer has changed."""
    old, new = (f"{each.address.host} {each.address.port}" for each in (switch.old, switch.new))
    for name, site in _names(sites).items():
        if site == switch.site:
            channels.announce(b"+switch-master", f"{name} {old} {new}".encode())
    # node-redis subscribes to `switch-master` without the plus, but any message on this channel makes it ask again.
    channels.announce(b"-sdown", f"master {switch.site} {new}".encode())


def _names(sites: Sites) -> dict[str, str]:
    """Return each name of a master -> its site. django-redis reads the name as the host of a URL, in lower case."""
    return {site.lower(): site for site in sites.answers} | {site: site for site in sites.answers}


def _masters(context: Context) -> bytes:
    """Leave out the sites for which this replica could only guess. redis-py then asks the next Sentinel."""
    if (sites := context.server.sites) is None:
        return _IS_OFF
    found = ((name, sites.answers[site]) for name, site in _names(sites).items())
    return replies.array(_row(context, sites, name, voter, "master") for name, voter in found if voter is not None)


def _of_site(answer: Callable[[Context, Sites, str], bytes]) -> Answer:
    """Return the answer to a subcommand whose argument names a site."""

    def checked(context: Context) -> bytes:
        if (sites := context.server.sites) is None:
            return _IS_OFF
        if site := _names(sites).get(context.args[2].decode(errors="replace")):
            return answer(context, sites, site)
        return _NO_SUCH_SITE

    return checked


def find_master(sites: Sites, name: bytes) -> bytes | None:
    """Return the reply to `SENTINEL get-master-addr-by-name`, or None if no site has that name."""
    if (site := _names(sites).get(name.decode(errors="replace"))) is None:
        return None
    return replies.array(replies.bulk(str(part).encode()) for part in sites.answer(site).address)


def _address(context: Context) -> bytes:
    if (sites := context.server.sites) is None:
        return _IS_OFF
    return find_master(sites, context.args[2]) or (replies.NULL if context.client.dialect == 3 else replies.NIL_ARRAY)


def _master(context: Context, sites: Sites, site: str) -> bytes:
    return _row(context, sites, context.args[2].decode(), sites.answer(site), "master")


def _sentinels(context: Context, sites: Sites, site: str) -> bytes:
    return replies.array(
        _row(context, sites, voter.name, voter, "sentinel" if is_up else "s_down,sentinel,disconnected")
        for voter, is_up in sites.sentinels.items()
    )


def _replicas(context: Context, sites: Sites, site: str) -> bytes:
    return replies.array(())


def _row(context: Context, sites: Sites, name: str, voter: Voter, flags: str) -> bytes:
    fields = {
        "name": name,
        "ip": voter.address.host,
        "port": voter.address.port,
        "runid": hashlib.sha256(voter.name.encode()).hexdigest()[:40],
        "flags": flags,
        "num-slaves": 0,
        "num-other-sentinels": len(sites.sentinels),
        "quorum": 1,  # a replica needs no other one's consent to change an answer
    }
    pairs = [(replies.bulk(key.encode()), replies.bulk(str(value).encode())) for key, value in fields.items()]
    return replies.mapping(pairs, context.client.dialect)


def _role(context: Context) -> bytes:
    """Return the role that INFO shows. Some clients check it after they have followed an answer."""
    status = context.server.host.status()
    if status.get("ready", True) and status.get("role", "voter") == "voter":
        return replies.array((replies.bulk(b"master"), replies.integer(0), replies.array(())))
    no_master = (replies.bulk(b"?"), replies.integer(0), replies.bulk(b"connect"), replies.integer(-1))
    return replies.array((replies.bulk(b"slave"), *no_master))


ANSWERS: Final[Mapping[bytes, Answer]] = {
    b"role": _role,
    b"sentinel|get-master-addr-by-name": _address,
    b"sentinel|master": _of_site(_master),
    b"sentinel|masters": _masters,
    b"sentinel|replicas": _of_site(_replicas),
    b"sentinel|sentinels": _of_site(_sentinels),
    b"sentinel|slaves": _of_site(_replicas),
}
"""The answers of SENTINEL and ROLE, as in `local.py`."""
