"""Lets new directories begin a cluster as an older release did. Such clusters still run, some with a late site."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from epaxos.node.peers.bootstrap import Bootstrap
from epaxos.node.peers.hello import Hello


def older(me: Hello, names: tuple[str, ...], *more: Any) -> Bootstrap:
    """Return a `Bootstrap` that waits for no voter."""
    bootstrap = Bootstrap(me, names, *more)
    if names and not bootstrap.cluster_id:
        bootstrap.cluster_id = me.cluster
        bootstrap.is_waiting = False
    return bootstrap


@contextmanager
def older_bootstrap() -> Iterator[None]:
    """A replica that starts in this block on an empty directory links at once, and has the cluster's name as its id."""
    with patch("epaxos.node.peers.rollback_check.Bootstrap", older):
        yield
