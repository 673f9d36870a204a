"""Whole replicas with a value that would not come back, and with a call that some of them cannot decode."""

from contextlib import suppress
from fractions import Fraction

import pytest
import trio

import epaxos
from epaxos.node.deploys.facts import FETCH_S
from tests.support.cluster import until
from tests.support.deploys import FAR_US, Shop, open_shop

pytestmark = pytest.mark.trio


class Money:
    def __init__(self, cents):
        if cents < 0:
            raise ValueError("an amount is not negative")
        self.cents = cents


class Till(Shop, converters={Money: (lambda money: money.cents, Money)}):
    @epaxos.writes
    def fill(self, money, spent=0):
        self.money = money
        money.cents -= spent

    @epaxos.reads
    def cents(self):
        return self.money.cents


class TextTill(Till, converters={Money: (lambda money: str(money.cents), lambda stored: Money(int(stored)))}):
    """It has the release of `Till`, as if a library had brought the other converter."""

    __qualname__ = "Till"


def failure_at(sites, name):
    return sites.replica(name).status()["checkpoints"]["snapshot_failure"]


async def test_failed_dry_run_keeps_the_log_until_a_call_repairs_the_value(autojump_clock, tmp_path):
    async with open_shop(cls=Till) as sites:
        await sites.at["CA"].fill(Money(100), 250)
        await sites.replica("CA").backup(tmp_path / "usual")
        await until(lambda: "Till.money: a Money could not be loaded" in failure_at(sites, "CA"))
        assert sites.health().health != "healthy"
        epaxos.load_state(tmp_path / "usual", till := Till())
        assert till.cents() == -150
        with pytest.raises(epaxos.MachineError, match=r"the backup is written, but .* Till\.money"):
            await sites.replica("CA").backup(tmp_path / "memory", from_memory=True)
        lenient = type("Till", (Till,), {}, converters={Money: (int, Fraction)})()
        assert epaxos.load_state(tmp_path / "memory", lenient)["loss"] and lenient.money == -150
        await sites.stop()
        await sites.start(Till)
        await sites.check()
        assert await sites.at["VA"].cents() == -150
        await sites.at["CA"].fill(Money(1))
        await sites.replica("CA").backup(tmp_path / "usual")
        await until(lambda: sites.health().health == "healthy")


async def deploy_at_first_site(sites):
    await sites.stop("CA")
    await sites.start(TextTill, "CA")
    await sites.check()
    with suppress(epaxos.Unknown):
        await sites.at["CA"].fill(Money(7))
    await until(lambda: sites.count("only votes") >= 2)


@pytest.mark.parametrize("protocol", ["epaxos", pytest.param("raft", marks=pytest.mark.slow)])
async def test_voters_that_cannot_decode_a_call_vote_until_the_deploy_reaches_them(autojump_clock, tmp_path, protocol):
    async with open_shop(protocol=protocol, cls=Till, delay_us=FAR_US) as sites:
        await deploy_at_first_site(sites)
        for name in "VA", "IR":
            await sites.replica("CA").backup(tmp_path / name)  # its snapshot must not be fetched
            sites.is_open = False
            await trio.sleep(FETCH_S + 2)
            sites.is_open = True
            await sites.check("CA")
            assert "a restart with the code of its peers" in sites.replica(name).status()["not_ready_reason"]
            await sites.stop(name)
            await sites.start(TextTill, name)
            await sites.check(name)
        assert await sites.at["IR"].cents() == 7


async def test_voters_that_cannot_decode_a_call_exit_once_no_peer_has_a_state(autojump_clock):
    async with open_shop(cls=Till) as sites:
        await deploy_at_first_site(sites)
        await sites.stop("CA", kill=True)
        await until(lambda: len(sites.refusals) == 2)
        assert "does not fit the class" in sites.refusals["VA"] and "--skip" in sites.refusals["VA"]
        await sites.start(TextTill)
        await sites.check()
