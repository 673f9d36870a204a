"""The smallest driver of the engine: three replicas without sockets, threads or files.

`node/driver.py` is the real driver, and `engine/turn.py` lists all inputs and results. The manual of 0.13.0 printed
this program, so its imports and calls must keep working while that is the last release.
"""

from random import Random

import pytest

from epaxos.engine import Engine
from epaxos.engine.epochs.configuration import Configuration
from epaxos.engine.epochs.history import builder
from epaxos.engine.submission import Limits, Submit, Synced
from epaxos.kv.machine import PyKv
from epaxos.packing import pack_commands
from epaxos.protocols.interface import Now, PeerUp, Receive
from epaxos.protocols.registry import PROTOCOLS
from epaxos.storage.memory import MemoryDisk
from epaxos.testing.byhand import Waiter, get, set_


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_small_driver_writes_at_one_replica_and_reads_at_another(protocol: str) -> None:
    founding = Configuration.founding(protocol, ["a", "b", "c"])
    inbox = [[PeerUp(peer=peer) for peer in range(3) if peer != me] for me in range(3)]
    replicas = []
    for me in range(3):
        disk = MemoryDisk()
        build = builder(Limits(), retry_us=100_000, rng=Random(me))
        engine = Engine(me=me, founding=founding, incarnation=1, build=build, machine=PyKv(), log=disk)
        replicas.append((engine, disk))

    now_us = 0
    answers = []
    for site, command in [(0, set_("greeting", "hello")), (2, get("greeting"))]:
        client = Waiter()
        packed = pack_commands(bytes(16), [command])
        inbox[site].append(Submit(client, stream=1, run=packed, count=1, deadline_us=now_us + 10_000_000))
        while not (client.replies or client.errors):
            now_us += 1_000  # a real driver sleeps until the next input, or until `turn.wake_us`
            for me, (engine, disk) in enumerate(replicas):
                inputs, inbox[me] = inbox[me], []
                turn = engine.turn(Now(now_us, now_us), inputs)
                # Sends and writes may go in any order: the engine withholds a message until its records are `Synced`.
                for peers, message in turn.sends:
                    for peer in peers:
                        inbox[peer].append(Receive(peer=me, message=message))
                if turn.write is not None:
                    disk.write(turn.write)
                    inbox[me].append(Synced(disk.sync()))
        answers += [*client.replies, *client.errors]
    assert answers == [b"+OK\r\n", b"$5\r\nhello\r\n"]
