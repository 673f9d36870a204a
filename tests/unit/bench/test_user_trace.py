"""A user's own workload as a trace, and every command of a comparison as samples."""

import csv
import json
import subprocess
import sys
import tracemalloc
from collections import Counter
from itertools import chain
from pathlib import Path
from statistics import median_low

import pytest
from click.testing import CliRunner

from epaxos.bench.__main__ import bench
from epaxos.bench.experiments.compare import compare
from epaxos.bench.load import user_trace
from epaxos.bench.load.open_loop import OpenLoop, Site
from epaxos.bench.load.pipelined import Pipelines
from epaxos.bench.load.schedule import Arrival, Kind
from epaxos.bench.load.tally import Tally
from epaxos.bench.load.user_trace import read_trace
from epaxos.bench.report.charts import Chart
from epaxos.bench.report.compare import section
from epaxos.errors import ConfigError
from epaxos.protocols.epaxos.hot_keys.distances import UNANIMOUS_COST
from epaxos.topology import load as load_matrix
from tests.conftest import WITHIN_S
from tests.support.load import BEGINS_S, Server

MATRIX = load_matrix("gryff5", ["CA", "VA", "IR"])
TRACE = "at_ms,site,op,keys\n0,CA,write,a b\n12.5,VA,read,a\n1250,CA,read-then-write,c\n"
WANTED = {
    "CA": [Arrival(0, b"a", False, (b"b",)), Arrival(1_250_000, b"c", False, (), Kind.READ_THEN_WRITE)],
    "VA": [Arrival(12_500, b"a", False, (), Kind.READ)],
}
VIRTUAL = "compare --backend virtual --sites CA,VA,IR --leaders best --json"


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(text, encoding="utf-8"):
    Path("trace.csv").write_bytes(text.encode(encoding))
    return read_trace(Path("trace.csv"), MATRIX, clients=2)


def run(words):
    return json.loads(CliRunner().invoke(bench, f"{VIRTUAL} {words}", catch_exceptions=False).stdout)


def samples():
    with Path("samples.csv").open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


@pytest.mark.parametrize(
    "text",
    [
        TRACE,
        TRACE.replace(",", "\t"),
        TRACE.replace(",", " , ").replace("\n", ",,\r\n"),
        TRACE.replace(",", ";").replace("12.5", "12,5").replace("1250", "1.250"),
        TRACE.replace("1250", '"1,250.0"').replace("a b", '"a  b a"'),
        "Orders, March\n\n# from the proxy\n" + TRACE.replace("at_ms,site", '"AT_MS",Site').replace("read,", "READ,"),
        TRACE.replace("\n12.5", "\n,,,\nat_ms,site,op,keys\n12.5"),
        ",keys,op,site,at_ms,note\n0,c,read-then-write,CA,1250,late\n1,a,read,VA,12.5\n2,a b,write,CA,0\n",
        TRACE.replace("\n0,", "\n1772366400000,").replace("12.5", "1772366400012.5").replace("1250", "1772366401250"),
        TRACE.replace("\n0,", "\n1500000000 ms,").replace("12.5", "1500000012.5").replace("1250", "1500001250"),
        TRACE.replace("\n0,", "\n1e+05,").replace("12.5", "100012.5").replace("1250", "101250"),
        TRACE.replace("\n0,", "\n-1000,").replace("12.5", "-987.5").replace("1250", "250"),
        pytest.param(TRACE.replace("keys", "keys,body").replace("a b", "a b," + "v" * 200_000), id="long cell"),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_trace_is_read_as_people_save_it(text, encoding):
    assert read(text, encoding).commands == WANTED


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TRACE.replace("VA", "VAA"), "line 3: the matrix has no site 'VAA' (did you mean 'VA'?)"),
        (TRACE.replace("read,", "raed,"), "line 3: the op 'raed' is unknown (did you mean 'read'?)"),
        (TRACE.replace("read,a", "read"), "line 3: 0 keys"),
        (TRACE.replace("a b", '"a\nb"'), "line 2: 'a\\nb' has several lines"),
        *(
            (f"at_ms,site,op,keys\n{at},CA,write,a\n", f"line 2: {at} is a Unix time in {unit}")
            for at, unit in [(1583020800.5, "seconds"), (158 * 10**13, "microseconds"), (158 * 10**16, "nanoseconds")]
        ),
        (TRACE.replace("a b", '"a,b"'), "line 2: 'a,b' may be one key or several: separate keys by spaces, or write"),
        (TRACE.replace("12.5", "1.23457e+06"), "line 3: '1.23457e+06' is not a time"),
        (TRACE.replace("a b", "a,b"), "line 2: 5 cells for 4 titles"),
        (TRACE.replace("a b", '"a b'), "line 2: unexpected end of data: is a quote missing?"),
        (TRACE.replace("12.5", "12,5"), "line 3: 5 cells for 4 titles"),
        *((TRACE.replace("12.5", bad), f"line 3: {bad!r} is not a time") for bad in ("", "nan", "2 s", "1.7E+12")),
        (TRACE.replace("1250", "90000000"), "line 4: 90000000 is over a day after 0 in line 2"),
        (TRACE.replace(",", ";").replace("12.5", "12").replace("1250", "1.250"), "line 4: '1.250' has a fraction or"),
        (TRACE.replace("at_ms", "time"), "line 1: the column 'at_ms' is missing"),
        (TRACE.replace("keys", "keys,site"), "line 1: the column 'site' is there 2 times"),
        ("at_ms,site,op,keys\n", "no commands below the titles"),
        ("", "line 1: the column 'at_ms' is missing"),
        ("PK\3\4\0", "a workbook"),
    ],
)
def test_a_bad_row_is_named_by_its_line(text, message):
    with pytest.raises(ConfigError) as error:
        read(text)
    assert str(error.value).startswith(f"trace.csv: {message}")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--trace t.csv --seconds 5", "leave out --trace or --seconds"),
        ("--trace t.csv --clients CA=2,VA", "leave out --trace or the sites after --clients"),
        ("--trace t.csv --samples ./t.csv", "a file of their own"),
        ("--samples s --out s", "a file of their own"),
        ("--samples absent/s.csv", "cannot be written"),
        ("--trace absent.csv", "absent.csv: cannot be read"),
    ],
)
def test_flags_that_contradict_a_trace_or_would_lose_a_file_are_refused(words, message):
    with pytest.raises(ConfigError, match=message):
        run(words)


@pytest.mark.parametrize("bound", [{"COMMANDS_MAX": 1_000}, {"BYTES_MAX": 20_000}], ids=str)
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_the_size_of_a_trace_is_checked_before_any_row(bound, end, monkeypatch):
    monkeypatch.setattr(user_trace, *next(iter(bound.items())))
    assert read(f"at_ms,site,op,keys{end}" + f"0,CA,write,a{end}" * 1_000).counts == {"CA": 1_000}
    with pytest.raises(ConfigError, match="a trace has at most"):
        read(f"no titles{end}" + f"0,CA,write,a{end}" * 2_000)


@pytest.mark.parametrize("mark", ["NA", "none", "#N/A", "1.23E+15"])
def test_the_summary_of_a_trace_has_its_span_its_rate_and_its_hottest_key(mark):
    rows = (f"{500 + at / 4},{('CA', 'VA')[at % 2]},write,{at if at % 3 else mark}" for at in range(81))
    assert str(read("\n".join(["at_ms,site,op,keys", *rows]))) == (
        f"81 commands in 0.02 s, 4,050 a second, 0 % reads, values of 16 bytes. The hottest key, {mark!r}, is in 33.3 %"
        " of the commands, and 32.1 % of the writes conflict with another site's"
    )


@pytest.mark.parametrize(
    ("rows", "contended"),
    [
        pytest.param("0,CA,write,a 10,CA,write,a", {}, id="one site"),
        pytest.param("0,CA,write,a 10,VA,read,a 20,IR,write,b", {}, id="a read and another key"),
        pytest.param("0,CA,write,a 1000,VA,write,a 2000,CA,write,a", {}, id="in turn"),
        pytest.param("0,CA,write,a 10,VA,write,a 900,VA,write,a 950,CA,write,a", {"VA": 2, "CA": 1}, id="together"),
        pytest.param("0,CA,write,a 10,VA,write,a 11000,CA,write,a", {"VA": 1}, id="long ago"),
    ],
)
def test_a_write_is_contended_if_sites_write_its_key_together(rows, contended):
    assert +read("\n".join(["at_ms,site,op,keys", *rows.split()])).contended == contended


def test_samples_have_no_formula_and_keep_their_keys_distinct():
    keys = ["=a", "'=a", "a", "+1", "-1", "@a", "b =a"]
    read("at_ms,site,op,keys\n" + "".join(f"{at},CA,write,{key}\n" for at, key in enumerate(keys)))
    Path("trace.csv").rename("=trace.csv")
    run("--trace =trace.csv --samples samples.csv --protocols raft")
    assert [row["keys"] for row in samples()] == ["'=a", "''=a", "a", "'+1", "'-1", "'@a", "b '=a"]
    assert samples()[0]["workload"] == "'=trace.csv"


def test_zipf_replaces_the_default_workloads():
    (load,) = compare.main(["--zipf", "0.99"], standalone_mode=False).loads()
    assert load.zipf == 0.99


def test_every_row_of_a_trace_is_a_sample_under_each_protocol_and_the_report_draws_it():
    read(TRACE)
    result = run("--trace trace.csv --samples samples.csv --protocols epaxos,raft")
    rows = [(row["protocol"], row["at_ms"], row["site"], row["op"], row["keys"], row["outcome"]) for row in samples()]
    commands = [
        ("0.000", "CA", "write", "a b"),
        ("12.500", "VA", "read", "a"),
        ("1250.000", "CA", "read-then-write", "c"),
    ]
    assert rows == [(protocol, *each, "ok") for protocol in ("epaxos", "raft") for each in commands]
    write, lookup, update = samples()[:3]
    assert 72 <= float(write["commit_ms"]) <= float(write["execute_ms"]) < 80, "one round trip from CA to VA"
    assert lookup["commit_ms"] == "", "a read of one key skips the log"
    assert 144 <= float(update["commit_ms"]) <= float(update["execute_ms"]) < 160
    charts = {part.title: part for part in section(result) if isinstance(part, Chart) and part.is_on_page}
    ours, _ = charts["Longest latency over time, trace.csv"].series
    assert ours.label == "scheduled EPaxos" and ours.points[-1] == (1.5, float(update["execute_ms"]))
    assert not charts["All latencies, trace.csv"].is_empty


def test_the_samples_of_one_cell_replay_to_the_same_medians():
    drawn = run("--conflicts 25 --reads 30 --seconds 4 --samples samples.csv")["cells"]
    rows = samples()
    with pytest.raises(ConfigError, match="line 302: these samples are of several cells"):
        run("--trace samples.csv")
    Path("one.csv").write_text("".join(Path("samples.csv").read_text().splitlines(keepends=True)[:301]))
    for number, (cell, again) in enumerate(zip(drawn, run("--trace one.csv")["cells"], strict=True), 1):
        own = [row for row in rows if (row["cell"], row["site"], row["op"]) == (str(number), "IR", "write")]
        assert median_low(float(row["execute_ms"]) for row in own) == cell["kinds"]["writes"]["sites"]["IR"] / 1000
        assert again["label"] == cell["label"]
        for kind in ("writes", "reads"):
            assert again["kinds"][kind]["p50"] == pytest.approx(cell["kinds"][kind]["p50"], rel=0.02)


def write_trace(*parts):
    """Each part is a number of commands within a second, their site and their op."""
    rows = [f"{1000 * at // count},{site},{op},{site}{op}{at}" for count, site, op in parts for at in range(count)]
    read("\n".join(["at_ms,site,op,keys", *rows]))


def test_a_site_counts_by_its_share_of_the_writes_or_of_the_reads():
    write_trace((40, "CA", "write"), (1, "CA", "read"), (60, "IR", "read"), (1, "IR", "write"))
    (cell,) = run("--trace trace.csv --protocols raft --leaders CA")["cells"]
    for kind, site in (("writes", "CA"), ("reads", "IR")):
        found = cell["kinds"][kind]
        assert [found[name] for name in ("p50", "mean", "computed")] == pytest.approx([found["sites"][site]] * 3, 0.1)


def test_the_plan_adds_a_read_only_to_the_writes_that_have_one():
    write_trace((30, "CA", "write"), (10, "CA", "read-then-write"))
    (cell,) = run("--trace trace.csv --protocols epaxos")["cells"]
    assert cell["kinds"]["writes"]["computed"] == pytest.approx(1.25 * 72_000)


def test_the_plan_counts_the_conflicts_of_each_site_of_a_trace():
    """IR is outside the fixed quorum, so a contended write takes it a round trip to CA instead of VA."""
    rows = (
        f"{10 * at},{site},write,{key}"
        for at in range(60)
        for site, key in [[("CA", "hot"), ("IR", "hot"), ("VA", at)][at % 3]]
    )
    read("\n".join(["at_ms,site,op,keys", *rows]))
    result = run("--trace trace.csv --protocols epaxos")
    writes = result["cells"][0]["kinds"]["writes"]
    assert writes["computed_medians"] == {"CA": UNANIMOUS_COST * 72_000, "VA": 72_000, "IR": UNANIMOUS_COST * 151_000}
    assert writes["computed"] == pytest.approx(writes["mean"], rel=0.07)
    assert "trace.csv: 60 commands in 0.59 s" in result["table"]


def test_with_local_reads_the_best_leader_is_placed_for_the_writers():
    write_trace((25, "CA", "write"), (75, "IR", "read"))
    cells = run("--trace trace.csv --protocols raft --leaders all --local-reads")["cells"]
    medians_us = [cell["kinds"]["writes"]["p50"] for cell in cells]
    assert medians_us[0] == min(medians_us)


def test_a_sample_tells_the_commit_from_the_execution():
    """Writes of one key wait for the decisions of their dependencies. That of another key waits for nothing."""
    read("at_ms,site,op,keys\n0,IR,write,a\n50,VA,write,a\n0,CA,write,a\n50,VA,write,b\n")
    run("--trace trace.csv --samples samples.csv --protocols classic")
    waits_ms = {(row["site"], row["keys"]): float(row["execute_ms"]) - float(row["commit_ms"]) for row in samples()}
    assert waits_ms["VA", "b"] == 0 and waits_ms["VA", "a"] > 1


def test_failed_commands_are_samples():
    read("at_ms,site,op,keys\n0,CA,write,a\n5,IR,write,b\n")
    run("--trace trace.csv --samples samples.csv --protocols epaxos --links 'CA-IR cut, VA-IR cut'")
    near, cut_off = samples()
    assert near["outcome"] == "ok"
    assert cut_off["outcome"] in ("rejected", "unknown") and cut_off["execute_ms"] == cut_off["commit_ms"] == ""


@pytest.mark.parametrize("is_pipelined", [False, True])
def test_real_load_generators_send_a_trace_and_keep_the_outcome_of_each_command(is_pipelined):
    replies = {b"ok": b"+OK\r\n", b"rejected": b"-BUSY x\r\n", b"unknown": b"-UNKNOWN x\r\n", b"error": b"-ERR x\r\n"}
    rows = (f"{10 * at},CA,write,{key.decode()}\n" for at, key in enumerate([*replies] * 5))
    load = read("at_ms,site,op,keys\n" + "".join(rows))
    plan, tally = load.schedule(["CA"])["CA"], Tally()
    server = Server(lambda now_s: (now_s + 0.15, replies.get(server.seen[-1][1][1], b"+OK\r\n")))
    server.now_s = BEGINS_S - 4
    sites = [Site(server.connect, plan, tally)]
    if is_pipelined:
        Pipelines(sites, load.shape()).run(server, BEGINS_S, lambda: False)
    else:
        OpenLoop(sites, load.shape(), server, BEGINS_S).run(lambda: False)
    server.close()
    assert sorted(each.arrival for each in tally.ended()) == load.commands["CA"]
    assert all(each.outcome.encode() == each.arrival.key for each in tally.ended())
    assert Counter(each.took_us for each in tally.ended()) == {150_000: 5, None: 15}


def test_a_key_that_a_trace_only_reads_is_written_before_the_warm_up():
    plans = read(TRACE).schedule(["CA", "VA"])
    first = min(chain(*plans["CA"]))
    assert (first.keys, first.kind) == ((b"c",), Kind.WRITE) and first.at_us < -3_000_000


def test_the_example_makes_a_trace_from_logs():
    example = Path(__file__).parents[3] / "examples" / "make_trace.py"
    Path("ca.log").write_text("\n".join(line for line in example.read_text().splitlines() if '{"time"' in line))
    Path("va.log").write_text('{"time": "2026-03-01T13:00:00.1+01:00", "method": "PUT", "account": "a b,c"}\n\n')
    words = [sys.executable, example, "CA=ca.log", "VA=va.log"]
    made = subprocess.run(words, capture_output=True, text=True, check=True, timeout=WITHIN_S)
    assert read(made.stdout).commands == {
        "CA": [
            Arrival(250_000, b"account:ann", False, (), Kind.READ),
            Arrival(310_000, b"account:ann", False, (b"account:bob",)),
        ],
        "VA": [Arrival(100_000, b"account:a%20b%2Cc", False)],
    }


def test_oversized_file_is_refused_before_it_fills_the_memory(tmp_path):
    with (path := tmp_path / "trace.csv").open("wb") as file:
        file.truncate(user_trace.BYTES_MAX + 1)
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError, match="replay a part of it"):
            user_trace._text(path)
        assert tracemalloc.get_traced_memory()[1] < user_trace.BYTES_MAX // 10
    finally:
        tracemalloc.stop()
