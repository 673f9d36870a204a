"""Instance records on disk: CBOR like any other, though they are put together from pieces."""

import cbor2
import pytest

from epaxos.ids import InstanceId
from epaxos.protocols.epaxos.instance import RECORD_VERSION, Instance, Phase, decode_record, encode_record

A1 = InstanceId(0, 1, 0)


def instance(phase: Phase, **fields: object) -> Instance:
    made = Instance(A1)
    made.phase = phase
    for name, value in fields.items():
        setattr(made, name, value)
    return made


@pytest.mark.parametrize(
    "known",
    [
        instance(Phase.INIT, bal=1),
        instance(Phase.PRE, dep=(1, 23, 24), init_dep=(0, 23, 24), ack_dep=(1, 23, 24)),
        instance(Phase.ACC, bal=1 << 40, abal=256, dep=(1 << 16, 1 << 32, (1 << 62) - 1)),
        instance(Phase.COM, nop=True, dep=(0, 0, 0)),
    ],
    ids=lambda known: known.phase.name,
)
def test_an_instance_record_is_one_cbor_array_and_decodes_to_the_same_state(known: Instance) -> None:
    record = encode_record(known)
    assert record == cbor2.dumps([RECORD_VERSION, *known.durable_state(), 0, 0, 0, []])
    assert decode_record(A1, record, 3).durable_state() == known.durable_state()
