"""The test of the service: `pytest test_office.py`."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import clerk
import projection
from office import BoxOffice

import epaxos
from epaxos.testing import cluster


def test_a_hold_outlives_its_region_and_expires(tmp_path: Path) -> None:
    path = str(tmp_path / "VA.db")
    with projection.open_db(path):  # create the tables before two threads use them
        pass
    with ThreadPoolExecutor() as threads, cluster(BoxOffice) as sites:  # the cluster's end ends both programs
        ca, va = sites.replicas["CA"], sites.replicas["VA"]
        programs = threads.submit(projection.run, va, path), threads.submit(clerk.run, va, lambda order_id: True)
        held = ca.hold("A1", "ann", "key 1")
        sites.stop("CA")
        assert va.hold("A1", "ann", "key 1") == held
        sites.advance(minutes=11)
        epaxos.until(va.is_free, "A1")
        assert [order.status for order in projection.orders_of(va, path, "ann")] == ["expired"]
    for program in programs:
        program.result()
