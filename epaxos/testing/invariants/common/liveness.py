"""A majority serves while one replica is silent, every replica catches up, and an overload ends."""

from itertools import zip_longest

from epaxos.testing.invariants.base import FinalState, Invariant

STATES_MAX = 3
"""How often a replica may be sent the state while it catches up. A newer snapshot may replace one in transfer."""
TRIED_STATES_MAX = 2
"""How much the rivals of all those transfers may send in their trials, in states."""
KEYS_BYTES_MAX = 100_000
"""The allowance for the keys in their snapshots. The size of a state counts only its padding."""
LOG_BYTES_MAX = 1_000_000
"""The allowance for all other messages. The whole log of a run has some tens of kilobytes."""


class Availability(Invariant):
    """The last fault of a run ends only when every other replica has answered a new command."""

    name = "availability"
    reason = "A replica that is frozen or has a hung disk must cost no more than one that crashed."
    at_rest = True

    def finished(self, final: FinalState) -> None:
        if final.unserved:
            raise self.no(f"{final.unserved[0]} is not served while a majority runs")


class CatchUp(Invariant):
    """Every replica executes all that was executed anywhere when the faults ended, with bounded traffic."""

    name = "catch_up"
    reason = "Repeated transfers fill a slow link, and a replica that stays behind serves no client."
    at_rest = True

    def finished(self, final: FinalState) -> None:
        state_bytes = sum(map(len, self.record.padding))
        for replica, (total, tried) in enumerate(zip_longest(final.catch_up_bytes, final.trial_bytes, fillvalue=0)):
            if (sent := total - tried) > STATES_MAX * state_bytes + LOG_BYTES_MAX:
                raise self.no(f"replica {replica} was sent {sent} bytes to catch up with a state of {state_bytes}")
            if tried > TRIED_STATES_MAX * state_bytes + KEYS_BYTES_MAX:
                raise self.no(f"the rivals of replica {replica} sent {tried} bytes of a state of {state_bytes}")
        if final.lagging:
            reached = {replica: frontier.watermark for replica, frontier in final.frontiers.items()}
            raise self.no(f"replicas {final.lagging} never caught up; executed: {reached}")


class BackToNormal(Invariant):
    """After a short overload, latency returns to normal while the load lasts, and values have cost few more bytes."""

    name = "back_to_normal"
    reason = "A timer that answers a queue with more work turns a bad second into an outage."
    at_rest = True

    def finished(self, final: FinalState) -> None:
        if final.aftermath is None:
            return
        trigger, back_us, limit_us, copies, copies_max = final.aftermath
        if back_us > limit_us:
            raise self.no(f"latency is not normal {limit_us / 1e6:.0f} s after the trigger {trigger}")
        if copies > copies_max:
            raise self.no(f"values crossed each link {copies:.1f} times after {trigger}, and {copies_max:.1f} may")
