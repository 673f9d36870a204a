"""Pub/sub. All subscribers hear one order, without a gap while their connection lasts."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random
from typing import Final

import trio

from epaxos.client.link import encode
from epaxos.errors import EpaxosError
from tests.search.operations.ledger import Caller, Violation
from tests.search.operations.store.calls import NEVER, Call, Words, tick
from tests.search.operations.store.sites import Sites
from tests.search.operations.store.users import ENDED, anyone, plain
from tests.search.operations.store.workload import Role, Workload, account, missing

CHANNEL: Final = "news"
LOG: Final = "news:log"
_LOG_AND_PUBLISH: Final = f"redis.call('RPUSH', KEYS[1], ARGV[1]) return redis.call('PUBLISH', '{CHANNEL}', ARGV[1])"


@dataclass
class _Subscription:
    """What one connection has heard."""

    name: str
    since: int
    """The tick of its confirmation."""
    heard: list[bytes] = field(default_factory=list)
    is_open: bool = True


class Messages(Workload):
    """Publishers, some of which log their messages in a script, and subscribers that connect again."""

    def __init__(self, sites: Sites) -> None:
        super().__init__(sites)
        self._said: dict[bytes, Call] = {}
        self._subscriptions: list[_Subscription] = []

    def roles(self) -> Sequence[Role]:
        """As `Workload.roles`."""
        return [self._publish] * 2

    def listeners(self) -> Sequence[Role]:
        """As `Workload.listeners`."""
        return [self._subscribe] * 3

    async def _publish(self, rng: Random) -> None:
        def command(text: bytes) -> Words:
            return ("PUBLISH", CHANNEL, text) if rng.random() < 0.5 else ("EVAL", _LOG_AND_PUBLISH, 1, LOG, text)

        async with anyone(self.sites, rng) as user:
            while await self.sites.pause(rng, 0.4):
                texts = [b"%d" % self.sites.unique() for _ in range(rng.choice([1, 1, 3]))]
                self._said.update(zip(texts, await user.send(*map(command, texts)), strict=True))

    async def _subscribe(self, rng: Random) -> None:
        async with plain(self.sites, rng) as user:
            while True:
                socket = await user.connect()
                subscription = _Subscription(f"{user.name} at {user.server}", 0)
                with suppress(*ENDED):
                    await socket.send_all(encode(rng.choice([("SUBSCRIBE", CHANNEL), ("PSUBSCRIBE", "new?")])))
                    if not isinstance(await user.read(), EpaxosError):
                        subscription.since = tick()
                        self._subscriptions.append(subscription)
                        while True:
                            subscription.heard.append((await user.read())[-1])
                subscription.is_open = False
                user.close()
                await trio.sleep(0.2)

    def _gaps(self, subscription: _Subscription) -> list[Call]:
        """Return the acknowledged messages that it lacks, after its start and before its end."""
        last = max((self._said[text].begun for text in subscription.heard), default=0)
        until = NEVER if subscription.is_open else last
        unheard = (self._said[text] for text in missing(self._said, subscription.heard))
        return [each for each in unheard if subscription.since < each.begun and each.ended < until]

    async def check(self, store: Caller) -> None:
        """As `Workload.check`."""

        async def have_all() -> bool:
            return not any(map(self._gaps, self._subscriptions))

        await self.sites.must(have_all, "a connected subscriber misses a message", 10)
        heard = [(each, list(each.heard)) for each in self._subscriptions]  # later ones may be missing in the log
        log = await store.execute("LRANGE", LOG, 0, -1)
        account({text: call for text, call in self._said.items() if call.words[0] == "EVAL"}, log)
        following: dict[bytes, bytes] = {}
        for subscription, texts in heard:
            for text, later in pairwise(texts):
                if following.setdefault(text, later) != later or self._said[later].precedes(self._said[text]):
                    raise Violation(f"subscribers hear different orders: {subscription.name}, after {self._said[text]}")
            logged = [text for text in texts if self._said[text].words[0] == "EVAL"]
            if logged and (logged[0] not in log or logged != log[log.index(logged[0]) :][: len(logged)]):
                raise Violation(f"messages differ from the order of their scripts: {subscription.name}")
