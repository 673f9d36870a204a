"""Once every fault is healed, all replicas execute everything and reach the same state in a bounded time."""

from epaxos.engine.core import Engine
from epaxos.testing.invariants.base import FinalState, Invariant


def counted_in_flight(engine: Engine) -> list[tuple[str, int]]:
    """Return the counters of commands in flight that are not 0. Admission stalls once a leak has filled one."""
    in_flight = engine.admission.in_flight
    names = ("undecided", "undecided_commands", "growing", "small_bytes", "_scheduled")
    counters = [(name, getattr(in_flight, name)) for name in names]
    counters += [("batches", len(in_flight.batches)), ("connections", len(in_flight.connections))]
    counters += [(f"open[{kind}]", count) for kind, count in enumerate(in_flight.open)]
    counters += [(f"windows[{kind}]", len(window._batches)) for kind, window in in_flight.windows.items()]
    return [(name, count) for name, count in counters if count]


class Convergence(Invariant):
    """Liveness, as far as a finite run can show it."""

    name = "convergence"
    reason = "With all replicas up and working links, nothing may wait for ever, and equal logs give equal states."
    at_rest = True

    def finished(self, final: FinalState) -> None:
        if not final.settled:
            where = "; ".join(
                f"replica {replica} executed {frontier.watermark} and {sorted(map(str, frontier.beyond))}, "
                f"{final.waiting[replica]} decided ids wait"
                for replica, frontier in sorted(final.frontiers.items())
            )
            raise self.no(f"not at rest in the time there was: {where}; in flight: {final.in_flight}")
        if final.in_flight:
            raise self.no("at rest, replica {} counts {} = {} in flight".format(*final.in_flight[0]))
        first, *others = sorted(final.states)
        for other in others:
            if final.states[other] != final.states[first]:
                raise self.no(f"the states of replicas {first} and {other} differ")
