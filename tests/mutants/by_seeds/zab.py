"""Bugs in Zab."""

from typing import Final

from tests.mutants.by_seeds.base import Mutant, of_leader

ZAB: Final[tuple[Mutant, ...]] = (
    of_leader(
        "zab-epoch-before-history",
        "a follower saves the current epoch before it has the history (ZOOKEEPER-4643)",
        (
            "follow",
            "            self.state.is_prefix = True\n",
            "            self.state.is_prefix = True\n            self.state.save_synced()\n",
        ),
        n=3,
        inside=True,
    ),
    of_leader(
        "zab-new-leader-before-saving",
        "a follower acknowledges the new leader before the history is durable (ZOOKEEPER-4646)",
        ("follow", "counter=state.log.last))", "counter=state.log.last), 0)"),
        n=3,
        inside=True,
    ),
    of_leader(
        "zab-highest-id-wins",
        "elections and discovery ignore the zxid",
        (
            "elect",
            "vote.current, vote.zxid_epoch, vote.counter, vote.preferred, vote.leader",
            "vote.leader, vote.current, vote.zxid_epoch, vote.counter, vote.preferred",
        ),
        ("elect", "<= state.rank for", "> () for"),
        n=3,
    ),
    of_leader(
        "zab-broadcast-before-sync",
        "a leader proposes before a majority has its initial history",
        ("lead", "if len(self.synced) + 1 >= self.state.quorum:", "if True:"),
        n=3,
        inside=True,
    ),
    of_leader(
        "zab-diff-for-trunc",
        "a leader compares only the counter of a zxid, and sends DIFF in place of TRUNC",
        ("lead", "if log.holds(counter, zxid_epoch):", "if log.base <= counter <= log.last:"),
        n=3,
    ),
    of_leader(
        "zab-trunc-ignored",
        "a follower keeps the proposals that TRUNC names",
        ("follow", "state.cut(state.log.agreeing(message.to, message.to_epoch))", "pass"),
        n=3,
    ),
    of_leader(
        "zab-ack-epoch-before-saving",
        "AckEpoch leaves before the accepted epoch is durable",
        ("state", "counter=counter))", "counter=counter), 0)"),
        n=3,
        inside=True,
    ),
    of_leader(
        "zab-ack-before-saving",
        "Ack leaves before the proposal is durable",
        ("follow", "round=round_))", "round=round_), 0)"),
        n=3,
        inside=True,
    ),
    of_leader(
        "zab-gap-ignored",
        "a follower goes on after a lost proposal",
        ("follow", " and counter <= self.state.log.last:", ":"),
        n=3,
    ),
)
