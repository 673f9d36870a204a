"""One rule decodes for a consumer's calls, its state and a worker's call: drop unknown fields, or else say so."""

from types import SimpleNamespace

import cbor2
import pytest

import epaxos
from epaxos.machines.object_commands import Header, command_of
from epaxos.objects.machine import ObjectMachine
from epaxos.objects.outcomes import result_for
from epaxos.objects.schema import schema_of
from epaxos.testing.checkers.objects import SortingMachine
from tests.support.releases import edited, module_of

OLD = """
from dataclasses import dataclass
from enum import Enum
import epaxos
class Status(Enum):
    SOLD = 1
    # member
@dataclass
class Booking:
    status: Status
    # field
class Office(epaxos.Replicated):
    def __init__(self):
        self.bookings = []
        # attribute
    @epaxos.writes
    def add(self, booking):
        self.bookings.append(booking)
        # step
    @epaxos.writes
    def last(self):
        return self.bookings[-1]
    @epaxos.writes
    def fail(self):
        raise KeyError("full", self.bookings[-1])
"""
FIELD = "# field", "price: int = 0"
MEMBER = "# member", "REFUNDED = 2"


def run(edits, booking):
    """Let an edited class run its three methods. Return the old module, the log and the snapshot."""
    new = module_of(edited(OLD, edits))
    machine, schema, log = SortingMachine(new.Office), schema_of(new.Office), []
    for name, args in ("add", (booking(new),)), ("last", ()), ("fail", ()):
        calls = [schema.methods[name].encode(args, {})[0]]
        command = command_of(calls, Header(1, bytes(16), [], False, schema.signatures(calls), version=14))
        log.append(SimpleNamespace(id=name, checkpoint=0, payload=command, reply=ObjectMachine.apply(machine, command)))
    chunks = list(machine.save())
    return module_of(OLD), log, chunks


def result_at_a_worker(old, entry):
    schema = schema_of(old.Office)
    return result_for(schema.methods[entry.id], schema.codec, cbor2.loads(entry.reply)[0])


def test_consumers_and_workers_drop_an_unknown_field():
    old, log, chunks = run(FIELD, lambda new: new.Booking(new.Status.SOLD, 50))
    added, last, failed = (epaxos.calls_of(old.Office, entry)[0] for entry in log)
    booking = old.Booking(old.Status.SOLD)
    assert (added.arguments, added.error) == ({"booking": booking}, None)
    assert last.result == failed.error.args[1] == result_at_a_worker(old, log[1]) == booking
    assert epaxos.state_of(old.Office, chunks).bookings == [booking]


def test_consumers_and_workers_get_no_stand_in_unannounced():
    old, log, chunks = run(MEMBER, lambda new: new.Booking(new.Status.REFUNDED))
    added, last, failed = (epaxos.calls_of(old.Office, entry)[0] for entry in log)
    for call in added, last:
        assert type(call.error) is epaxos.Unknown and "no member 'REFUNDED'" in str(call.error) and call.result is None
    assert added.arguments["booking"].status.name == last.error.result.status.name == "REFUNDED"
    assert type(failed.error) is KeyError and [type(each) for each in failed.error.args] == [str, str]
    with pytest.raises(epaxos.Unknown, match="no member 'REFUNDED'"):
        result_at_a_worker(old, log[1])
    with pytest.raises(epaxos.MachineError, match=r"no member 'REFUNDED'.*Deploy the replicas' class to this consumer"):
        epaxos.state_of(old.Office, chunks)


@pytest.mark.parametrize(
    "attribute, step",
    [
        ("self.sales = 0", "self.sales += 1"),
        ("self.refunds = []", "self.refunds.append(Status.REFUNDED)"),
        ("self.refunds = epaxos.ReplicatedQueue()", "self.refunds.put(Status.REFUNDED)"),
    ],
)
def test_state_of_drops_an_attribute_that_a_replica_would_refuse(attribute, step):
    old, _, chunks = run((*MEMBER, "# attribute", attribute, "# step", step), lambda new: new.Booking(new.Status.SOLD))
    assert vars(epaxos.state_of(old.Office, chunks)) == {"bookings": [old.Booking(old.Status.SOLD)]}
    with pytest.raises(epaxos.MachineError, match="has no attribute"):
        ObjectMachine(old.Office).load(chunks)


def test_state_of_asks_for_a_deploy_if_it_lacks_a_migration():
    old, _, chunks = run(("(epaxos.Replicated)", "(epaxos.Replicated, migrations=[print])"), lambda new: None)
    with pytest.raises(epaxos.MachineError, match=r"Office lacks migration 1\. Deploy the replicas' class"):
        epaxos.state_of(old.Office, chunks)
