"""A vote counter with a bug that no single process shows, and the test that finds it: `python votes.py`."""

import json
from collections.abc import Iterable
from contextlib import suppress
from random import Random

import epaxos
from epaxos.testing import MachineFault, check_machine, simulate


class Votes(epaxos.VersionedMachine):
    """`vote VOTER CHOICE` answers with the votes for that choice. A second vote of a voter replaces the first."""

    def __init__(self) -> None:
        self.choice_of: dict[str, str] = {}

    def apply(self, command: bytes) -> bytes:
        with suppress(UnicodeDecodeError):
            match command.decode().split():
                case ["vote", voter, choice]:
                    self.choice_of[voter] = choice
                    return str(list(self.choice_of.values()).count(choice)).encode()
        raise epaxos.Refused("expected `vote VOTER CHOICE`, in UTF-8")

    def save(self) -> Iterable[bytes]:
        return [json.dumps(self.choice_of, sort_keys=True).encode()]

    def load(self, chunks: Iterable[bytes]) -> None:
        self.choice_of = json.loads(b"".join(chunks))


def commands(rng: Random) -> tuple[bytes, list[bytes], list[bytes]]:
    """Return a random command as (its bytes, the keys it reads, the keys it writes)."""
    voter, choice = rng.choice(["ann", "bob", "cid", "dee"]), rng.choice(["tea", "coffee"])
    return f"vote {voter} {choice}".encode(), [], [voter.encode(), choice.encode()]


def corrected(rng: Random) -> tuple[bytes, list[bytes], list[bytes]]:
    """Return a command whose vote writes every choice: it may replace a vote for any of them."""
    command, reads, writes = commands(rng)
    return command, reads, [*writes, b"tea", b"coffee"]


def only_known_choices(machine: epaxos.StateMachine) -> None:
    """Check what must hold after every command, in any order of commands."""
    assert isinstance(machine, Votes)
    assert set(machine.choice_of.values()) <= {"tea", "coffee"}


if __name__ == "__main__":
    try:
        check_machine(Votes, commands)
    except MachineFault as fault:
        print(fault, end="\n\n")
    print("corrected:", check_machine(Votes, corrected), end="\n\n")
    print(simulate(Votes, corrected, seeds=range(10), invariant=only_known_choices))
