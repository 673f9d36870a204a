"""Clients and commands reach replicas by name while the name servers are slow."""

import socket
from dataclasses import replace

import pytest
import trio

import epaxos
from epaxos.cli import do, status
from epaxos.client import resolver
from epaxos.net import tcp
from epaxos.node.config import Address
from tests.support.client_ports import Ports, serving

pytestmark = pytest.mark.trio

NAME = Address("ca.test", 1)


class Zone:
    """Answers after `delay_s` with the entry in `hosts`."""

    def __init__(self, monkeypatch, delay_s):
        self.delay_s, self.hosts = delay_s, {NAME.host: "127.0.0.1"}
        monkeypatch.setattr(tcp, "look_up", self.look_up)

    async def look_up(self, address):
        await trio.sleep(self.delay_s if address.host != "lost.test" else 30)
        if address.host not in self.hosts:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [self.hosts[address.host]]


@pytest.mark.parametrize("delay_s", [0, 0.4, 2.5, 5, 15])
async def test_client_and_commands_connect_despite_slow_lookups(autojump_clock, make_config, monkeypatch, delay_s):
    ports = Ports(monkeypatch)

    async with serving(make_config(1)) as cluster:
        (ca,) = cluster.config.replicas
        config = replace(cluster.config, replicas=(replace(ca, client=Address(NAME.host, ca.client.port)),))
        Zone(monkeypatch, delay_s).hosts[NAME.host] = ca.client.host
        monkeypatch.setattr(tcp, "connect", lambda hosts, port: ports.connect(Address(hosts[0], port)))
        monkeypatch.setattr("epaxos.runtime.system.keep_alive_options", lambda *_: [])
        for module in (do, status):
            monkeypatch.setattr(module, "Client", epaxos.Client)
        async with epaxos.Client(config) as kv:
            assert await kv.incr("n") == 1
        await trio.sleep(resolver.CACHED_S)
        assert "error" not in (await status.gather(config, "CA"))[0]
        await trio.sleep(resolver.CACHED_S)
        assert await do._ask(config, ("INCR", "n"), 30) == 2


@pytest.mark.parametrize(("delay_s", "wait_s"), [(0.1, 0), (5, resolver.CACHED_S)])
async def test_resolve_follows_a_changed_address(autojump_clock, monkeypatch, delay_s, wait_s):
    zone = Zone(monkeypatch, delay_s)
    zone.hosts.clear()
    with pytest.raises(socket.gaierror):
        await resolver.resolve(NAME)
    for host in ("127.0.0.2", "127.0.0.3"):
        zone.hosts[NAME.host] = host
        assert await resolver.resolve(NAME) == [host]
        await trio.sleep(wait_s)


async def test_prefetch_does_not_wait_for_a_lost_region(autojump_clock, monkeypatch):
    Zone(monkeypatch, 0.1)
    with trio.fail_after(1):
        await resolver.prefetch([Address("lost.test", 1), NAME])


@pytest.mark.parametrize(("hosts", "lost"), [("own va ir", []), ("127.0.0.1 va ir", []), ("own va lost", ["IR"])])
async def test_status_waits_for_the_names_of_a_majority(autojump_clock, make_config, monkeypatch, hosts, lost):
    async def look_up(address):
        await trio.sleep({"own": 0, "lost": 30}.get(address.host, 5))  # /etc/hosts has the name of the own machine
        return ["127.0.0.1"]

    async def refuse(host, port):
        raise ConnectionRefusedError("dialled")

    monkeypatch.setattr(tcp, "look_up", look_up)
    monkeypatch.setattr(trio, "open_tcp_stream", refuse)
    with trio.fail_after(10):
        found = await status.gather(at_hosts(make_config(3), hosts), None)
    assert [each["name"] for each in found if "dialled" not in each["error"]] == lost


@pytest.mark.parametrize("delay_s", [10, 30])
async def test_command_is_rejected_while_name_servers_are_silent(autojump_clock, make_config, monkeypatch, delay_s):
    Zone(monkeypatch, delay_s)
    with trio.fail_after(16), pytest.raises(epaxos.Rejected):
        await do._ask(at_hosts(make_config(3), "ca va ir"), ("INCR", "n"), 15)


def at_hosts(config, hosts):
    pairs = zip(config.replicas, hosts.split(), strict=True)
    return replace(config, replicas=tuple(replace(each, client=Address(host, 1)) for each, host in pairs))
