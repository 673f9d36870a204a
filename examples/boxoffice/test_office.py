"""The test of the service: `pytest test_office.py`."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import projection
import pytest
from office import BoxOffice, Unavailable

from epaxos.testing import cluster


def test_a_hold_outlives_its_region_and_expires(tmp_path: Path) -> None:
    path = str(tmp_path / "VA.db")
    with projection.open_db(path):  # create the tables before two threads use them
        pass
    with ThreadPoolExecutor() as threads, cluster(BoxOffice) as sites:  # the cluster's end ends the projection
        ca, va = sites.replicas["CA"], sites.replicas["VA"]
        projecting = threads.submit(projection.run, va, path)
        ca.hold("A1", "ann")
        sites.stop("CA")
        with pytest.raises(Unavailable):
            va.hold("A1", "bob")
        sites.advance(minutes=11)
        va.hold("A1", "bob")
        sold = va.buy("A1", "bob")
        assert projection.seats_of(va, path, "bob") == ["A1"]
        sites.replace_disk("CA")
        assert sites.replicas["CA"].booking("A1") == sold
    projecting.result()
