"""The result of a read shares no container with the state."""

import pytest

from epaxos.machines.copying import FROZENDICT, detached
from tests.support.pythons import needs_3_15

pytestmark = pytest.mark.quick


@needs_3_15
def test_detached_copies_the_lists_in_frozendicts_and_keeps_what_they_share():
    names = ["b", "a"]
    state = FROZENDICT(first=names, inner=(FROZENDICT(again=names),), plain=FROZENDICT(a=1))
    copy = detached(state)
    assert copy == state and type(copy) is type(copy["inner"][0]) is FROZENDICT
    assert copy["first"] is copy["inner"][0]["again"] is not names
