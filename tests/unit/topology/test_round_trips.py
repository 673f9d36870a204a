"""Tables of round trips as spreadsheets, databases and scripts write them: what is read, and what is asked back."""

import json
import re
import subprocess
import sys
import warnings
from contextlib import nullcontext
from pathlib import Path

import pytest
from click.testing import CliRunner

from docs.generate import commands
from epaxos.cli.app import cli
from epaxos.errors import ConfigError, ConfigWarning
from epaxos.topology import Matrix, load
from epaxos.topology.__main__ import topology
from epaxos.topology.files import parse
from tests.conftest import WITHIN_S

SQUARE = """\
,CA,VA,IR
CA,0,72.5,151
VA,72.5,0,88
IR,151,88,0
"""
WANTED = Matrix(
    name="mine",
    sites=("CA", "VA", "IR"),
    rtt_us=((0, 72_500, 151_000), (72_500, 0, 88_000), (151_000, 88_000, 0)),
)


PAIRS = "from,to,ms\nCA,VA,72.5\nCA,IR,151\nVA,IR,88\n"
NESTED = {"CA": {"VA": 72.5, "IR": 151}, "VA": {"CA": 72.5, "VA": None, "IR": 88}}
RECORDS = [{"ms": ms, "from": a, "to": b} for a, b, ms in (("CA", "VA", 72.5), ("CA", "IR", 151), ("VA", "IR", 88))]


def read(text: str | bytes, *sites: str) -> Matrix:
    """The matrix of a file that leaves nothing open: pytest makes errors of warnings."""
    return parse(text if isinstance(text, bytes) else text.encode(), name="mine", where="mine.csv", sites=sites)


def read_with_notes(text: str) -> tuple[Matrix, list[str]]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        matrix = read(text)
    assert all(each.category is ConfigWarning for each in caught)
    return matrix, [str(each.message).removeprefix("mine.csv: ") for each in caught]


def refused(text: str) -> str:
    with pytest.raises(ConfigError) as error:
        read(text)
    assert str(error.value).startswith("mine.csv: ")
    return str(error.value).removeprefix("mine.csv: ")


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(SQUARE, id="commas"),
        pytest.param(SQUARE.replace(",", "\t"), id="tabs"),
        pytest.param(SQUARE.replace(",", ";").replace(".", ","), id="semicolons and decimal commas"),
        pytest.param(re.sub(r"[^,\n]+", r'"\g<0>"', SQUARE), id="quotes"),
        pytest.param(re.sub(r"(?<=,)[0-9.]+", r"\g<0> ms", SQUARE), id="units"),
        pytest.param(re.sub(r"(?<=,)([0-9.]+)", r"\1e-3 s", SQUARE), id="seconds that say so"),
        pytest.param(re.sub(r"(?<=,)([0-9.]+)", r"\1e-3", "rtt (s)" + SQUARE), id="a unit in the corner"),
        pytest.param(SQUARE.replace("\n", ",,\n"), id="empty cells at the end"),
        pytest.param("Round trips, p50, June\n\n" + SQUARE + "\nSource: ping\n", id="a title and a source"),
        pytest.param("# of June\n" + SQUARE, id="a remark"),
        pytest.param("CA,VA,IR\n0,72.5,151\n72.5,0,88\n151,88,0\n", id="no names of rows"),
        pytest.param(SQUARE.split("\n", 1)[1], id="no names of columns"),
        pytest.param(",CA,VA,IR\nIR,151,88,0\nCA,0,72.5,151\nVA,72.5,0,88\n", id="rows in another order"),
        pytest.param(",CA,VA,IR\nCA,,72.5,151\nVA,,,88\nIR,,,\n", id="upper triangle"),
        pytest.param(",CA,VA,IR\nCA,x,72.5,151\nVA,x,x,88\nIR,x,x,x\n", id="upper triangle with crosses"),
        pytest.param(",CA,VA,IR\nCA,0,72.5,151\nVA,0,0,88\nIR,0,0,0\n", id="upper triangle with zeros"),
        pytest.param(",CA,VA,IR\nCA,-\nVA,72.5,-\nIR,151,88,-\n", id="lower triangle"),
        pytest.param("CA\nVA,72.5\nIR,151,88\n", id="lower triangle without names of columns"),
        pytest.param("   CA   VA\nVA 72.5\nIR 151  88\n", id="lower triangle of R"),
        pytest.param("from,to,ms\nCA,VA,72.5\nCA,IR,151\nVA,IR,88\n", id="pairs"),
        pytest.param("CA VA 72.5\nCA IR 151\nVA IR 88\n", id="pairs between spaces"),
        pytest.param("from;to;rtt_us\nCA;VA;72500\nCA;IR;151000\nVA;IR;88000\n", id="pairs in microseconds"),
        pytest.param("from;to;rttMicros\nCA;VA;72500\nCA;IR;151000\nVA;IR;88000\n", id="a unit in camel case"),
        pytest.param("from;to;Seconds\nCA;VA;0.0725\nCA;IR;0.151\nVA;IR;0.088\n", id="a unit with a capital"),
        pytest.param("US regions" + SQUARE, id="a country is not a unit"),
        pytest.param("| | CA | VA | IR |\n|---|--:|--:|--:|\n|CA|0|72.5|151|\n|VA|||88|\n", id="markdown"),
        pytest.param(re.sub(r"(?m)^\w+", r"**\g<0>**", SQUARE), id="bold names"),
        pytest.param(SQUARE.replace("\nCA", "\n[CA](ca.html)").replace("88", "`88`"), id="links and code"),
        pytest.param(SQUARE.replace(",CA,VA,IR", "site,ca,Va,ir"), id="titles in another case"),
        pytest.param("CA,VA,IR,to\n0,72.5,151,CA\n72.5,0,88,VA\n151,88,0,IR\n", id="names of rows at the end"),
        pytest.param("ms,from,to\n72.5,CA,VA\n151,CA,IR\n88,VA,IR\n", id="pairs that begin with the time"),
        pytest.param(re.sub(r"(?m)^(?=.)", ",", SQUARE), id="an empty first column"),
        pytest.param(SQUARE.replace("88,0", "88,0,new"), id="a remark without a title"),
        pytest.param(SQUARE.replace("\nIR", "\nＩＲ\u200b").replace("88", "８８"), id="full width and none"),
        pytest.param(PAIRS.replace("VA,IR", "from,to,ms\nVA,IR") + "Total,,311.5\n", id="a page break and a sum"),
        pytest.param(PAIRS + "IR,CA,NaN\n", id="one direction without a time"),
        pytest.param("Round trips, not one-way\n\n" + SQUARE, id="not one-way"),
        pytest.param(json.dumps(NESTED), id="nested objects"),
        pytest.param(json.dumps(RECORDS, indent=1), id="a list of objects"),
        pytest.param(
            json.dumps([{"at": a, "links": [{"to": b, "ms": ms} for b, ms in to.items()]} for a, to in NESTED.items()]),
            id="a list for each site",
        ),
        pytest.param("\n".join(map(json.dumps, RECORDS)), id="an object on each line"),
        pytest.param('[["CA", "VA", "72.5 ms"], ["CA", "IR", 151], ["VA", "IR", 88]]', id="a list of arrays"),
        pytest.param(
            re.sub(r"\d[\d.]+", r"\g<0>e3", json.dumps({"about": {"unit": "us", "days": 7}, "data": NESTED})),
            id="a member beside its unit",
        ),
    ],
)
def test_a_table_is_read_as_people_have_it(text: str) -> None:
    assert read(text) == WANTED


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_table_is_read_as_spreadsheets_save_it(encoding: str) -> None:
    assert read(SQUARE.replace("\n", "\r\n").encode(encoding)) == WANTED


@pytest.mark.parametrize(
    ("text", "note"),
    [
        (SQUARE + "Average,74,53,80\n", "'Average' is ignored"),
        (",CA,VA,IR,max\nCA,0,72.5,151,151\nVA,72.5,0,88,88\nIR,151,88,0,151\n", "'max' is ignored"),
        ("from,to,ms,date\nCA,VA,72.5,May\nCA,IR,151,May\nVA,IR,88\n", "column 'ms'"),
        ("a,b,n,min_us,avg_us\nCA,VA,9,1,72500\nCA,IR,9,1,151000\nVA,IR,9,1,88000\n", "column 'avg_us'"),
        ("day,a,b,ms\nMon,CA,VA,72.5\nMon,CA,IR,151\nTue,VA,IR,88\n", "column 'ms'"),
        ("a,b,value,Unit\nCA,VA,72500,us\nCA,IR,0.151,s\nVA,IR,88 ms,ms\n", "column 'value'"),
        ("a,b,Gbit/s,time\nCA,VA,5,72.5\nCA,IR,2,151\nVA,IR,4,88\n", "column 'time'"),
        ("a,b,oneWayMs,rttMs\nCA,VA,36,72.5\nCA,IR,75,151\nVA,IR,44,88\n", "column 'rttMs'"),
        (PAIRS.replace("88", "87") + "VA,IR,89\n", "lines 4 and 5 both have VA to IR: each link has the mean"),
        ("a,b,one-way ms,RTT\nCA,VA,36,72.5\nCA,IR,75,151\nVA,IR,44,88\n", "column 'RTT'"),
        (",place,CA,VA,IR\nCA,west,0,72.5,151\nVA,east,72.5,0,88\nIR,Europe,151,88,0\n", "'place' is ignored"),
        (",CA,VA,IR,Notes\nCA,0,72.5,151,2024\nVA,72.5,0,88\nIR,151,88,0\n", "'Notes' is ignored"),
        (re.sub(r"\d[\d.]+", r'{"p50": \g<0>, "p99": 300}', json.dumps(NESTED)), "column 'p50'"),
    ],
)
def test_statistics_and_further_columns_are_ignored_with_a_note(text: str, note: str) -> None:
    matrix, (said,) = read_with_notes(text)
    assert matrix == WANTED
    assert note in said


NEAR = ",fra,ams,lon\nfra,0,7,9.5\nams,7,0,6\nlon,9.5,6,0\n"
NEAR_US = ",fra,ams,lon\nfra,0,7000,9500\nams,7000,0,600\nlon,9500,600,0\n"
PAIRS_US = "fra,ams,7000\nfra,lon,9500\nams,lon,600\n"
LINKS_US = [{"from": a, "to": b, "rtt": int(us)} for a, b, us in (line.split(",") for line in PAIRS_US.split())]
NESTED_US = {"fra": {"ams": 7000, "lon": 9500}, "ams": {"lon": 600}}


@pytest.mark.parametrize(
    "text",
    [
        "ping us-east-1" + NEAR,
        "Ann's pings" + NEAR,
        "Region (ms)" + NEAR,
        "# US sites, 100 pings, 1 s apart\n" + NEAR,
        "# measured by us\nms" + NEAR,
        NEAR.replace("lon", "us"),
        "Region(s)" + re.sub(r"[0-9.]+", r"\g<0> ms", NEAR),
        "rtt(s)" + re.sub(r"[0-9.]+", r"\g<0>e-3", NEAR),
        "Round trips in microseconds,,,\n" + NEAR_US,
        "# unit: µs\n" + NEAR_US,
        NEAR_US + "Times in us\n",
        "FROM,TO,RTT_US\n" + PAIRS_US,
        "from,to,rtt\n,,us\n" + PAIRS_US,
        json.dumps({"unit": "us", "links": LINKS_US}),
        json.dumps({"rtt_us": LINKS_US}),
        json.dumps({"unit": "us", **NESTED_US}),
        json.dumps({"unit": "us", "june": {"data": NESTED_US}}),
        json.dumps({"unit": "us", "links": [list(each.values()) for each in LINKS_US]}),
    ],
)
def test_the_unit_comes_only_from_a_title_about_round_trips(text: str) -> None:
    assert read(text).between_us("fra", "ams") == 7_000


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("Region(s)" + NEAR, "line 1: 'Region(s)' may name a unit"),
        ("Round trip(s)" + NEAR, "line 1: 'Round trip(s)' may be a plural"),
        ("US latency" + NEAR, "line 1: 'US latency' may name a unit"),
        ("us ping" + NEAR, "line 1: 'us ping' may name a unit"),
        ("rtt (0.1 ms)" + NEAR, "line 1: 'rtt (0.1 ms)' may name a unit"),
        ("rtt_ns" + NEAR_US, "line 1: 'rtt_ns' may name a unit"),
        ("Our pings, in microseconds, of June\n" + NEAR_US, "line 1: 'in microseconds' may name a unit"),
        (NEAR_US + "All values are microseconds\n", "line 5: 'All values are microseconds' may name a unit"),
        ("from,to,tcp-rtt-us\n" + PAIRS_US, "line 1: 'tcp-rtt-us' may name a unit"),
        ("from,to,rtt,Einheit\n" + PAIRS_US.replace("\n", ",us\n"), "line 2: 'us' may name a unit"),
        ("Times in us\nms" + NEAR_US, "line 2: 'ms' and 'Times in us' name different units"),
        (json.dumps({"unit": "ns", "links": LINKS_US}), "line 1: 'unit: ns' may name a unit"),
        ("Mikrosekunden" + NEAR_US.replace("600", "6000"), "no round trip is shorter than 6000 ms: write the unit"),
        ("jitter (ms)" + NEAR, "'jitter (ms)' is another measure"),
    ],
)
def test_a_stray_unit_is_refused_by_name(text: str, message: str) -> None:
    assert refused(text).startswith(message)


def with_columns(first: str, second: str, *, is_swapped: bool) -> str:
    rows = [("from", "to", first, second), ("CA", "VA", "72.5", "2"), ("CA", "IR", "151", "3"), ("VA", "IR", "88", "4")]
    return "\n".join(",".join((a, b, y, x) if is_swapped else (a, b, x, y)) for a, b, x, y in rows)


@pytest.mark.parametrize("is_swapped", [False, True])
@pytest.mark.parametrize(
    "titles",
    ["rtt_ms,avg_jitter_ms", "rtt,avg_loss", "ms,ping count", "rtt_ms,time_s", "p50,mean", "latency,rtt_stddev"],
)
def test_a_column_of_another_measure_is_passed_over(titles: str, is_swapped: bool) -> None:
    assert read_with_notes(with_columns(*titles.split(","), is_swapped=is_swapped))[0] == WANTED


@pytest.mark.parametrize("is_swapped", [False, True])
@pytest.mark.parametrize(
    "titles", ["tcp_rtt_ms,time_s", "rtt_ms,avg_queue", "ms,avg", "value,time_ms", "min_ms,samples", "ping,ms"]
)
def test_no_single_word_chooses_among_columns(titles: str, is_swapped: bool) -> None:
    assert "could be in the columns" in refused(with_columns(*titles.split(","), is_swapped=is_swapped))


def test_unreadable_round_trips_do_not_give_way_to_another_column() -> None:
    assert "'~72' is not a round trip" in refused("a,b,rtt,n\nCA,VA,~72,5\nCA,IR,~151,5\nVA,IR,~88,5\n")


def test_doubtful_names_stay_sites() -> None:
    assert read(SQUARE.replace("IR", "MIN")).sites == ("CA", "VA", "MIN")
    assert read("ms" + SQUARE.replace("IR", "MS")).sites == ("CA", "VA", "MS")
    assert "'Mittel' has a row but no column" in read_with_notes(SQUARE + "Mittel,74,53,80\n")[1][0]


def test_addresses_are_names() -> None:
    assert read_with_notes("10.0.0.1 10.0.0.2 22ms\n")[0].between_us("10-0-0-1", "10-0-0-2") == 22_000


def test_an_uneven_link_gets_its_mean_and_a_note_that_names_it() -> None:
    matrix, (note,) = read_with_notes("A,B,149\nB,A,50\nA,C,27\nC,A,15\nB,C,0.1\nC,B,0.9\n")
    assert [matrix.between_us(*pair) for pair in ("AB", "AC", "BC")] == [99_500, 21_000, 500]
    assert "(50 ms in line 2, B to A, but 149 ms in line 1, A to B)" in note
    assert refused("A,B,150\nB,A,50\n").endswith("correct one")


@pytest.mark.parametrize("head", ["# Round trips\n\n[[_TOC_]]\n\n", "{% include head.md %}\n"])
def test_a_markdown_page_is_not_taken_for_json(head: str) -> None:
    table = "| | CA | VA |\n|---|--:|--:|\n|CA|0|72|\n|VA|72|0|\n"
    assert read(head + table).between_us("CA", "VA") == 72_000
    assert "a second table begins" in refused(f"{head}{table}\n## In winter\n\n{table}")


def test_the_tables_in_the_reference_are_one_matrix() -> None:
    page = (Path(__file__).parents[3] / "docs" / "reference" / "topology.md").read_text()
    found = [read(example) for example in re.findall(r"```(?:csv|json)\n(.*?)```", page, re.DOTALL)]
    assert [matrix.sites for matrix in found] == [("fra", "waw", "lis")] * 3
    assert {matrix.rtt_us for matrix in found} == {((0, 22_400, 41_000), (22_400, 0, 58_900), (41_000, 58_900, 0))}


@pytest.mark.parametrize("more", [[], ["--json"]])
def test_what_the_command_shows_can_be_read_back(more: list[str]) -> None:
    shown = CliRunner().invoke(topology, ["show", "gryff5", *more]).stdout
    assert read(shown).rtt_us == load("gryff5").rtt_us


def test_both_directions_are_averaged_the_diagonal_is_left_out_and_names_become_those_of_replicas() -> None:
    text = (
        'Region,Africa (Cape Town),"eu-central-1",São Paulo\n'
        "Africa (Cape Town),4.3,62.5,340.1\n"
        "eu-central-1,63.1,3.9,200.5\n"
        "São Paulo,339.9,200.5,2.2\n"
    )
    matrix, notes = read_with_notes(text)
    assert matrix.sites == ("Africa-Cape-Town", "eu-central-1", "Sao-Paulo")
    assert matrix.rtt_us == ((0, 62_800, 340_000), (62_800, 0, 200_500), (340_000, 200_500, 0))
    assert notes == [
        "directions differ by up to 0.6 ms (62.5 ms in line 2, Africa (Cape Town) to eu-central-1, but 63.1 ms in "
        "line 3, eu-central-1 to Africa (Cape Town)): each link has their mean",
        "a site is 0 ms from itself: up to 4.3 ms on the diagonal do not count",
        "names of replicas have letters, digits, '-' and '_' only: 'Africa (Cape Town)' is Africa-Cape-Town, "
        "'São Paulo' is Sao-Paulo",
    ]


@pytest.mark.parametrize(
    ("cells", "rtt_ms"),
    [
        (["1,234.5", "80", "90"], 1234.5),
        (["1.234,5", "80", "90"], 1234.5),
        (["1 234,5", "80", "90"], 1234.5),
        (["1,234", "80.5", "90"], 1234),
        (["1,234", "80,5", "90"], 1.234),
        (["0,234", "80", "90"], 0.234),
        (["1.234", "80", "90"], 1.234),
    ],
)
def test_thousands_are_told_from_decimals_by_the_other_cells(cells: list[str], rtt_ms: float) -> None:
    matrix = read("A;B;{}\nA;C;{}\nB;C;{}\n".format(*cells))
    assert matrix.between_us("A", "B") == rtt_ms * 1000


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            SQUARE.replace("72.5,151", "7x2,151"),
            "line 2, CA to VA: '7x2' is not a round trip: expected a number such as 72, 72.5 or 72 ms",
        ),
        (
            SQUARE.replace("VA,72.5", "VA,7.25"),
            "7.25 ms in line 3, VA to CA, but 72.5 ms in line 2, CA to VA: correct one",
        ),
        (SQUARE.replace("\nVA", "\nVS"), "line 3: no column has the name 'VS' (did you mean 'VA'?)"),
        (
            SQUARE.replace(".", ","),
            "line 2: 4 values for 3 sites (numbers with a decimal comma need quotes, or semicolons between them)",
        ),
        (SQUARE.replace("CA", "VA"), "'VA' is there twice"),
        (
            SQUARE.replace("IR", "東京"),
            "'東京' cannot be the name of a replica: write it with letters, digits, '-' or '_'",
        ),
        (SQUARE.replace("151", "72000"), "line 2, CA to IR: '72000' is more than the 10000 ms allowed: write the unit"),
        (SQUARE.replace("CA,0", "CA,100"), "CA is 100 ms from itself, farther than from another site"),
        ("CA,VA,72,5\nCA,IR,80,1\n", "line 1: 4 cells, but a pair has three: from, to, round trip"),
        ('A;B;"1,234"\n', "line 1, A to B: '1,234' may be 1234 or 1.234: write it without the comma"),
        ('A,B,"72\nA,C,80\n', "up to line 3: unexpected end of data: is a quote missing?"),
        ("CA,VA,IR\n0,1,2\n", "rows without names need a first line that has a name for each of them"),
        ("A,B,0.072\n", "no round trip is longer than 0.072 ms: write the unit after each number, '0.072 s' for"),
        ("0,72\n72,0\n", "rows without names need a first line that has a name for each of them"),
        ("".join(f"A,S{at},72\n" for at in range(64)), "65 sites: at most 64 are allowed"),
        ("from,to,May,June\nA,B,70,72\n", "the round trips could be in the columns 'May', 'June': keep one"),
        ("A,B,9\nB,A,0.9\n", "0.9 ms in line 2, B to A, but 9 ms"),
        ("one-way delay (ms)" + SQUARE, "line 1: 'one-way delay (ms)': a matrix has round trips, not one-way delays"),
        ("\n# One way, in ms\n" + SQUARE, "line 2: '# One way, in ms': a matrix has round trips"),
        (json.dumps({"one_way_ms": NESTED}, indent=1), "line 4: 'one_way_ms': a matrix has round trips"),
        (PAIRS.replace("ms", "avgOneWayMs"), "line 1: 'avgOneWayMs': a matrix has round trips"),
        ("RTT/2" + SQUARE, "line 1: 'RTT/2': a matrix has round trips"),
        ("Half round trips\n" + SQUARE, "line 1: 'Half round trips': a matrix has round trips"),
        (PAIRS.replace("ms", "Mbps"), "'Mbps' is a bandwidth: a matrix has round trips"),
        ("Gbit/s" + SQUARE, "'Gbit/s' is a bandwidth"),
        ("a,b,value,unit\nA,B,72,ns\n", "line 2, A to B: '72 ns' is not a round trip"),
        (f"p50\n{SQUARE}\np99\n{SQUARE}", "line 7: a second table begins"),
        (SQUARE + ",OR,JP\nOR,0,121\nJP,121,0\n", "line 5: a second table begins"),
        (PAIRS + PAIRS.replace("88", "90"), "line 5: a second table begins"),
        (json.dumps({"p50": NESTED, "p99": NESTED}, indent=1), "line 15: a second table begins"),
        (PAIRS.replace("72.5", "about 72"), "line 2, CA to VA: 'about 72' is not a round trip"),
        (PAIRS.replace("151", "NaN"), "there is no round trip between CA and IR: line 3 has 'NaN'"),
        (PAIRS.replace("CA,IR", "CA,IE") + "VA,CA,72\nIR,VA,88\n", "there is no round trip between CA and IR: add it"),
        ("ms,note,to,from\nabout 72,old,VA,CA\n151,,IR,CA\n88,new,IR,VA\n", "line 2, VA to CA: 'about 72' is not"),
        ("ms,note,to,from\n,old,VA,CA\n151,,IR,CA\n88,new,IR,VA\n", "there is no round trip between VA and CA: line 2"),
        (json.dumps([*RECORDS, {"ms": 9, "to": "CA"}], indent=1), "line 18: a pair needs the names of two sites"),
        ("ms,from,to\n72.5,CA,VA\n#N/A,CA,IR\n88,VA,IR\n", "line 3, CA to IR: '#N/A' is not a round trip"),
        (PAIRS.replace("CA,IR", ",IR"), "line 3: a pair needs the names of two sites"),
        (SQUARE.replace("72.5,0,88", "?,?,?"), "line 3, VA to CA: '?' is not a round trip"),
        (SQUARE.replace("88", "88¹"), "line 3, VA to IR: '88¹' is not a round trip"),
        (json.dumps(NESTED, indent=1).replace("151", "true"), "line 4, CA to IR: 'true' is not a round trip"),
        ('# Ours\n```json\n{"A": {"B": 7}}\n```\n', "line 3: JSON begins below comments or Markdown"),
        ('{"A": {"B": 7},\n7}', "line 2, column 1: not valid JSON"),
        ('{"A": {"B": 7, "B": 9}}', "'B' is there twice in one object"),
        ('{"ping": 7}', "no round trips in this JSON: expected"),
        pytest.param("[" * 100_000, "a number is too long, or the JSON is nested too deeply", id="deep"),
        ("hello\n", "no round trips: expected a table of names and numbers"),
        ("", "no round trips: expected a table of names and numbers"),
        ("PK\3\4\0", "a workbook or an archive: save the table as CSV"),
    ],
)
def test_what_a_table_leaves_open_is_asked_with_its_place(text: str, message: str) -> None:
    assert refused(text).startswith(message)


REGIONS = {
    "us-east-1": {"us-east-1": 5, "us-west-2": 64, "eu-west-1": 70, "sa-east-1": 115},
    "us-west-2": {"us-east-1": 64, "us-west-2": 3, "eu-west-1": 120, "sa-east-1": 175},
    "eu-west-1": {"us-east-1": 70, "us-west-2": 120, "eu-west-1": 4, "sa-east-1": 178},
    "sa-east-1": {"us-east-1": 115, "us-west-2": 175, "eu-west-1": 178, "sa-east-1": 4},
}


@pytest.mark.parametrize("name", REGIONS)
@pytest.mark.parametrize("form", ["square", "shuffled", "no diagonal", "pairs", "json"])
def test_a_mistyped_row_does_not_become_a_further_site(name: str, form: str) -> None:
    typo = name.replace("-", "", 1)
    rows = {typo if each == name else each: row for each, row in REGIONS.items()}
    lines = [",".join([each, *map(str, row.values())]) for each, row in rows.items()]
    square = "\n".join([",".join(["", *REGIONS]), *(sorted(lines) if form == "shuffled" else lines)])
    text = {
        "no diagonal": re.sub(r"(?m),\d(?=,|$)", ",", square),
        "pairs": "\n".join(f"{a},{b},{ms}" for a, row in rows.items() for b, ms in row.items()),
        "json": json.dumps(rows),
    }.get(form, square)
    assert refused(text).endswith(f"no column has the name {typo!r} (did you mean {name!r}?)")
    with pytest.warns(ConfigWarning, match="from itself") if form != "no diagonal" else nullcontext():
        assert len(read(text, *(each for each in REGIONS if each != name)).sites) == 3


@pytest.mark.parametrize(
    ("text", "note"),
    [
        (SQUARE.replace("88", "0"), "the link between VA and IR takes 0 ms"),
        ('sites = ["A", "B", "C"]\nrtt_ms = [[0, 0, 9], [0, 0, 9], [9, 9, 0]]', "the link between A and B takes 0 ms"),
        (PAIRS.replace("ms", "delay"), "'delay' is read as round trips"),
        (json.dumps(RECORDS).replace("ms", "delayMs"), "'delayMs' is read as round trips"),
        ("Delay (ms)" + SQUARE, "'Delay (ms)' is read as round trips"),
    ],
)
def test_a_zero_between_two_sites_and_a_delay_get_a_note(text: str, note: str) -> None:
    (said,) = read_with_notes(text)[1]
    assert said.startswith(note)
    assert read(PAIRS.replace("ms", "round-trip delay")) == WANTED


def test_a_name_is_one_site_in_all_unicode_forms() -> None:
    assert read_with_notes(SQUARE.replace("IR", "Zu\u0308rich", 1).replace("IR", "Zürich"))[0].sites[2] == "Zurich"
    assert read(SQUARE.replace("IR", "eu\u2011west\u20131", 1).replace("IR", "eu-west-1")).sites[2] == "eu-west-1"


@pytest.mark.parametrize(
    "text",
    [
        ",CA,東京,VA,IR\nCA,0,soon,72.5,151\n東京,1,0,,9000\nVA,72.5,,0,88\nIR,151,5,88,0\n",
        PAIRS + "".join(f"CA,S{at},NaN\n" for at in range(70)),
        'sites = ["CA", "X", "VA", "IR"]\nrtt_ms = [[0,nan,72.5,151], [1,2,3,4], [72.5,9,0,88], [151,9,88,0]]',
    ],
)
def test_sites_are_chosen_before_the_table_is_checked(text: str) -> None:
    assert read(text, "IR", "CA", "VA") == WANTED.only(["IR", "CA", "VA"])
    assert refused(text)
    with pytest.raises(ConfigError, match=r"no site 'CAA' \(did you mean 'CA'"):
        read(text, "CAA", "VA")


def test_near_sites_of_a_wide_table_are_not_taken_for_seconds() -> None:
    assert read(SQUARE.replace("72.5", "0.4"), "CA", "VA").between_us("CA", "VA") == 400


def test_every_command_with_a_matrix_takes_sites() -> None:
    options = {path: {each.name for each in command.params} for path, command in commands(cli, ("epaxos",))}
    assert [path for path, names in options.items() if names & {"matrix", "matrices"} and "sites" not in names] == []


def test_an_upper_triangle_without_its_empty_cells_is_not_misread() -> None:
    assert "no round trip between" in refused(",CA,VA,IR\nCA,0,72,151\nVA,0,88\nIR,0\n")


def test_a_file_whose_unit_is_known_may_have_short_round_trips() -> None:
    short = "no round trip is longer than 0.2 ms: if the file has seconds, multiply them by 1000"
    assert read_with_notes("A,B,0.2 ms\n")[1] == [short]
    assert read_with_notes('sites = ["A", "B"]\nrtt_ms = [[0, 0.2], [0.2, 0]]\n')[1] == [short]


def test_a_file_is_taken_by_its_plain_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.csv").write_text(SQUARE)
    Path("mine").write_text(SQUARE)
    assert load("mine.csv") == load("mine") == WANTED


def test_a_command_says_in_one_line_what_it_made_of_a_file(tmp_path: Path) -> None:
    (tmp_path / "two.csv").write_text("A,B,72\nB,A,73\n")
    words = [sys.executable, "-m", "epaxos", "plan", "two.csv", "--conflict", "0", "--json"]
    told = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=True, timeout=WITHIN_S)
    link = "72 ms in line 1, A to B, but 73 ms in line 2, B to A"
    assert told.stderr == f"epaxos: two.csv: directions differ by up to 1 ms ({link}): each link has their mean\n"
    assert json.loads(told.stdout)["choices"][0]["mean_us"] == 72_500


@pytest.mark.parametrize("diagonal", ["", "0", "4"])
@pytest.mark.parametrize("form", ["square", "pairs"])
@pytest.mark.parametrize(
    ("source", "row", "target", "column"),
    [("Jakarta", (165, 230, 75), "Mumbai", (120, 200)), ("Ohio", (100, 135, 12), "Virginia", (90, 147))],
    ids=["far apart", "neighbours"],
)
def test_a_table_loads_whose_sources_are_other_regions_than_its_targets(
    diagonal: str, form: str, source: str, row: tuple[int, ...], target: str, column: tuple[int, int]
) -> None:
    targets = ("Frankfurt", "Tokyo", target)
    rows = {source: row, "Frankfurt": (diagonal, 225, column[0]), "Tokyo": (225, diagonal, column[1])}
    square = [("Source", *targets), *((name, *cells) for name, cells in rows.items())]
    pairs = [(a, b, ms) for a, cells in rows.items() for b, ms in zip(targets, cells, strict=True) if ms]
    text = "\n".join(",".join(map(str, line)) for line in (square if form == "square" else pairs))
    with pytest.warns(ConfigWarning, match="from itself") if diagonal == "4" else nullcontext():
        assert read(text, source, "Frankfurt", target).between_us(source, target) == row[2] * 1_000
        assert len(read(text).sites) == 4


def test_too_many_sites_are_refused_before_their_spellings_are_compared(monkeypatch):
    monkeypatch.setattr("epaxos.topology.round_trips._refuse_two_spellings", lambda *_: pytest.fail("it takes hours"))
    assert refused("".join(f"probe{at},target{at},72\n" for at in range(200))).startswith("400 sites: at most 64")
