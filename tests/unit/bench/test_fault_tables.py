"""The tables of faults and of failover, from runs with known figures."""

import json
from pathlib import Path

from docs.figures import faults as published
from epaxos.bench.experiments import contention
from epaxos.bench.report import failover, faults


def run(victim, role, system, hot_ms, *, elections=0, unanswered=0):
    metrics = {"hot_max_us": 1_000 * hot_ms, "elections": elections}
    named = {"matrix": "m", "load": "death", "system": system, "victim": victim, "role": role}
    return named | {"metrics": metrics, "unanswered": unanswered}


def test_a_role_has_the_figures_of_its_worst_site_and_nothing_is_dropped():
    runs = [run("A", "leader", "raft", ms, elections=1) for ms in (900, 700, 800)]
    runs += [run("B", "follower", "raft", ms) for ms in (10, 20, 90)]
    runs += [run("C", "follower", "raft", ms, elections=2, unanswered=1) for ms in (30, 40, 50)]
    assert faults.by_role(runs, "m").rows == [
        ["death", "leader (A)", "800 (900)", "–", "–"],
        ["death", "follower (B, C)", "40 (90)", "–", "–"],
    ]
    assert "3 commands failed" in faults.counts(runs) and "under a healthy leader: 6 under raft." in faults.counts(runs)


def test_the_published_table_gives_each_system_its_worst_site_and_raft_its_better_timeout():
    waits_ms = {"epaxos": (70, 50), "raft": (10, 40), "raft-tuned": (30, 20)}
    role = "follower, outsider"
    runs = [run(site, role, system, ms) for system in waits_ms for site, ms in zip("BC", waits_ms[system], strict=True)]
    table, _ = published.faults({"runs": runs, "options": {"seeds": 1, "rate_per_s": 5}})
    assert table.rows == [["dies silently", "another follower", "70 / 30", "–", "–"]]


def test_contention_pools_the_commands_of_all_seeds_and_marks_a_p99_of_too_few():
    options = contention.ContentionOptions(
        matrices=("m",), loads=("hot",), systems=("raft",), rate_per_s=1, seconds=1, seeds=2
    )
    for count, shown in ((600, "500/990"), (599, "501/991?")):
        seeds = [
            ({"p50_us": 1, "p99_us": 1}, [1_000 * ms for ms in each])
            for each in (range(1, 401), range(1_000, 1_000 - count, -1))
        ]
        cells = {"m": {"hot": {"raft": contention._cell(seeds)}}}
        text = contention.as_table(contention.ContentionResult(options=options, cells=cells, wrong=[], runs=[]))
        assert shown in text.split()


def test_the_seeds_of_a_failover_share_a_row_and_a_tuned_protocol_has_its_own():
    result = json.loads((Path(__file__).with_name("released") / "failover.json").read_text())
    raft = result["timelines"][1]

    def waited(ms, **more):
        gaps = [[gap | {"wait_us": 1_000 * ms, "unanswered": 0} for gap in found] for found in raft["gaps"]]
        return raft | {"gaps": gaps, "own_unanswered": [1, 2]} | more

    assert [row[-1] for row in failover.over_seeds(result).rows] == ["–"] * 4, "a released file lacks the count"
    result["timelines"] = [waited(100), waited(700), waited(200), waited(50, is_tuned=True)]
    rows = failover.over_seeds(result).rows[2:]
    assert [(*row[1:3], row[-1]) for row in rows] == [("raft", "200 (700)", "6"), ("raft-tuned", "50", "2")]
    waits = {(key.label, ms) for key, ms in failover.metrics(result) if key.figure == "other wait, ms"}
    assert waits == {("raft", 200), ("raft-tuned", 50)}
