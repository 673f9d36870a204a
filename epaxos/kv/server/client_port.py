"""The client port of `epaxos replica`. It stays open while the role of the replica changes.

A connection belongs to the gateway if the replica takes clients when it arrives, and otherwise to the admin port.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial

import trio

from epaxos.config import Config
from epaxos.config.reload import LiveConfig
from epaxos.embedding.admin_port import AdminPort
from epaxos.kv.server.gateway import Gateway
from epaxos.kv.server.sentinel import find_master
from epaxos.kv.server.sites import Sites
from epaxos.replica import Replica
from epaxos.runtime.nursery import bare_nursery
from epaxos.shell.driver import Driver


async def serve_store(
    live: LiveConfig,
    driver: Driver,
    listeners: Sequence[trio.SocketListener],
    until: Callable[[], Awaitable[None]] = trio.sleep_forever,
) -> None:
    """Answer on the client port of a replica of the key-value store, and drain its clients when `until` returns."""
    membership, replica = driver.membership, Replica(driver)
    addresses = [listener.socket.getsockname()[:2] for listener in listeners]
    sites = Sites(membership, driver.readiness) if driver.config.sentinel else None
    admin = AdminPort(driver, is_embedded=False, find_master=None if sites is None else partial(find_master, sites))
    gateway = Gateway(
        replica,
        driver.config.limits,
        password=driver.config.password,
        port=addresses[0][1],
        log=driver.log,
        carry=replica.dispatcher.carry,
        sites=sites,
    )
    driver.findings.clients = gateway.clients
    driver.memory.clients = gateway
    at_gateway: set[trio.CancelScope] = set()

    async def serve(stream: trio.abc.Stream) -> None:
        if not membership.takes_clients:
            await admin.serve(stream)
            return
        with trio.CancelScope() as scope:
            at_gateway.add(scope)
            try:
                await gateway.serve(stream)
            finally:
                at_gateway.remove(scope)

    async def drain(scope: trio.CancelScope) -> None:
        await gateway.drain()
        gateway.blocked_clients.close()
        for each in at_gateway:
            each.cancel()
        scope.cancel()

    def reload(config: Config) -> None:
        if config is not driver.config:
            driver.reload(config)
            admin.reload(config)
            gateway.reload(config)

    async def follow_role() -> None:
        while True:
            await membership.wait(takes_clients=True)
            for host, port in addresses:
                driver.log.event("listening", host=host, port=port, pid=os.getpid())
            with membership.serving():
                await membership.wait(takes_clients=False)
                async with bare_nursery() as draining:
                    draining.start_soon(drain, draining.cancel_scope)
                    await membership.wait(takes_clients=True)  # the removal has failed
                    draining.cancel_scope.cancel()

    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        stack.enter_context(live.following(reload))
        nursery.start_soon(gateway.run)
        nursery.start_soon(follow_role)
        await gateway.accept(listeners, serve, until)
        nursery.cancel_scope.cancel()
