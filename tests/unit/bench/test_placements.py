"""The experiment on drawn placements: what it draws, and when it fails."""

from tests.benchmarks import placements
from tests.benchmarks.placements import Placed, PlacementsOptions, as_table, run_placements


def test_placements_are_drawn_without_repeats_with_the_sizes_in_turn_and_a_lost_mean_fails_the_run(monkeypatch):
    def run(options, sites):
        raft = {"p50": 100_000, "mean": 100_000, "p99": 100_000}
        ours = raft | {"mean": 104_000 if len(sites) == 5 else 102_000}
        return Placed(
            sites=sites, raft=raft, epaxos=dict.fromkeys(placements.LOADS, raft) | {"one key": ours}, failed=0
        )

    monkeypatch.setattr(placements, "_run", run)
    result = run_placements(PlacementsOptions(matrix="gryff5", count=4))
    drawn = [each.sites for each in result.placements]
    assert list(map(len, drawn)) == [3, 5, 3, 3, 3] and len(set(drawn)) == 5
    assert result.wrong == ["CA,VA,IR,OR,JP, one key: Raft has the better mean"]
    assert as_table(result).count("104*") == 1 and "102*" not in as_table(result)
