"""What a change of etcd's leader does to a run."""

from types import SimpleNamespace

import pytest

from epaxos.bench.harness.cell import CellError, Loaded
from epaxos.bench.harness.etcd import Members
from epaxos.bench.load.tally import Tally

pytestmark = pytest.mark.trio


async def was_deposed(*, still_leads, unknown):
    members = SimpleNamespace(place_leader=lambda: still_leads)
    return await Members.was_deposed(members, Loaded({"A": Tally(), "B": Tally(unknown=unknown)}, None, None))


async def test_an_overloaded_run_is_kept_and_marked():
    assert await was_deposed(still_leads=False, unknown=1)
    assert not await was_deposed(still_leads=True, unknown=1)


async def test_a_run_that_findings_would_quote_is_refused():
    with pytest.raises(CellError, match="lower --rate"):
        await was_deposed(still_leads=False, unknown=0)
