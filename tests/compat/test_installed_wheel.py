"""An installed wheel of two packages goes from 0.14.0 to this release, which counts both packages in the hash."""

from ast import literal_eval
from contextlib import ExitStack

import pytest

from epaxos.bench.harness.ports import free_ports
from tests.compat.evaluating import Replica
from tests.compat.releases import ROOT, release

pytestmark = pytest.mark.e2e

RELEASED = release("0.14.0")
OFFICE = """
import sys
import epaxos
import pricing
from tests.compat import ticket_replica as tickets

class Office(tickets.Dispenser):
    @epaxos.writes
    def take(self, ticket):
        self.given.append((ticket.strip(), pricing.PRICE))
        return pricing.PRICE

class Till(tickets.Tickets):
    def apply(self, command):
        return super().apply(command if command == b"?" else b"%s=%d" % (command.strip(), pricing.PRICE))

def main():
    tickets.KINDS["office"] = lambda *place: tickets.open_object(Office, *place)
    tickets.KINDS["till"] = lambda *place: tickets.open_machine(Till, *place)
    tickets.main(*sys.argv[1:])
"""


@pytest.fixture
def start(tmp_path, cluster_text):
    """Returns a function that installs the wheel with a price, as pip does, and starts a replica."""
    if not RELEASED.in_history:
        pytest.skip(f"the history here does not reach back to {RELEASED.version}: `git fetch --unshallow` gets it")

    def start(name, source, *, voters=3, kind="office", price=98):
        if not (file := tmp_path / "cluster.toml").exists():
            file.write_text(cluster_text(voters, ports=free_ports(2 * voters)))
        packages = tmp_path / f"venv of {name}" / "site-packages"
        files = {
            "office/__init__.py": OFFICE,
            "office/__main__.py": "import office\noffice.main()",
            "pricing/__init__.py": f"PRICE = {price}  # {'.' * price}",  # another size, so that no `.pyc` passes for it
        }
        for path, text in (files | {"office-1.dist-info/RECORD": "".join(f"{each},,\n" for each in files)}).items():
            (packages / path).parent.mkdir(parents=True, exist_ok=True)
            (packages / path).write_text(text)
        return Replica(stack, tmp_path, name, source, "office", kind, packages=packages)

    with ExitStack() as stack:
        yield start


def serves(*replicas):
    for replica in replicas:
        replica.until(f"len(answers) > {replica('len(answers)')} + 5")


def test_no_call_is_lost_or_changed_in_an_upgrade_with_a_crash_or_in_the_next_edit(start):
    answers = {}

    def restart(name, *, kill=False, price=98):
        answers.update(literal_eval(replicas[name]("dict(answers)")))
        if not kill:
            answers.update(literal_eval(replicas[name]("has_ended.set() or load.join() or answers")))
        (replicas[name].kill if kill else replicas[name].stop)()
        replicas[name] = start(name, ROOT, price=price)
        serves(*replicas.values())

    replicas = {name: start(name, RELEASED.source) for name in ("CA", "VA", "IR")}
    serves(*replicas.values())
    for price in 98, 91:
        for name in replicas:
            restart(name, kill=name == "VA", price=price)
    for replica in replicas.values():
        answers.update(literal_eval(replica("has_ended.set() or load.join() or answers")))
    (state,) = {replica("listed()") for replica in replicas.values()}
    given = literal_eval(state)
    assert len(dict(given)) == len(given) and answers.items() <= dict(given).items()
    assert set(answers.values()) == {98, 91}


@pytest.mark.parametrize("kind", ["office", "till"])
def test_unedited_code_opens_the_older_log_after_a_crash_and_an_edited_package_does_not(start, tmp_path, kind):
    answers = {}
    for source in RELEASED.source, ROOT:
        serves(replica := start("CA", source, voters=1, kind=kind))
        assert all(ticket in replica("listed()") for ticket in map(bytes.decode, answers))
        answers |= literal_eval(replica("dict(answers)"))
        serves(replica)
        replica.kill()
    assert start("CA", ROOT, kind=kind, price=91)("listed()") == ""
    assert "the module pricing" in (tmp_path / "CA.log").read_text()
