"""A machine with `save` in two releases. It answers `OK`, so no result shows the edit."""

import json

import epaxos


class Bank(epaxos.VersionedMachine):
    """A command is the name of a payment of 100."""

    fee = 2

    def __init__(self):
        self.paid = {}

    def apply(self, command):
        if command == b"?":
            return json.dumps(self.paid).encode()
        self.paid[command.decode()] = 100 - self.fee
        return b"OK"

    def save(self):
        return [json.dumps(self.paid, sort_keys=True).encode()]

    def load(self, chunks):
        self.paid = json.loads(b"".join(chunks))


class Greedy(Bank):
    fee = 9


async def pay(cluster, payment, name="CA"):
    return await cluster.replicas[name].propose(payment.encode(), writes=[payment.encode()])


async def paid(cluster, name="CA"):
    return json.loads(await cluster.replicas[name].read(b"?", retry_s=30))


async def kill(cluster, *names):
    """Lose what is not on the disks at this moment."""
    images = {name: cluster.disks[name].image() for name in names or cluster.config.names}
    await cluster.stop(*images, cancel=True)
    cluster.disks.update(images)
