"""From raw results to pages. A page has each figure between `<!-- figure NAME -->` and `<!-- end -->`."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from docs.figures.parts import PARTS
from epaxos.bench.experiments import contention, growth
from epaxos.bench.harness import etcd
from epaxos.bench.harness.provenance import source_words
from epaxos.bench.harness.sites import VERDICT_SLACK_US, VERDICT_TOLERANCE
from epaxos.bench.report import charts, compare, document, failover, peers
from epaxos.bench.report.findings import Findings, Table, doubts, real_or_virtual
from epaxos.bench.report.plain import Result
from epaxos.terminal.tables import ABSENT, ms

RAW: Final = "docs/figures/raw"
TUTORIAL: Final = "docs/tutorial.md"
PAGES: Final = ("README.md", "docs/reference/results.md", TUTORIAL)
REPORT: Final = "docs/sample-report/bench.html"

_FIGURE: Final = re.compile(r"(<!-- figure ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_CURVES: Final = ("conflicts", "load")

Results = dict[str, Result]
Pieces = Iterator[str | Table]


def read(root: Path) -> Results:
    """Return the raw result of each part that has one."""
    paths = {name: root / RAW / f"{name}.json" for name in PARTS}
    return {name: json.loads(path.read_text(encoding="utf-8")) for name, path in paths.items() if path.exists()}


def write(root: Path, results: Results) -> None:
    """Write the pages, their charts and the sample report."""
    for page in PAGES:
        (root / page).write_text(filled((root / page).read_text(encoding="utf-8"), results), encoding="utf-8")
    for name, result in results.items():
        for file, chart in _charts(name, result).items():
            inches = 7.6 if chart.style == "bars" else 4.4
            (root / "docs/reference" / file).write_bytes(charts.drawn(chart, "svg", inches=inches))
    shown = (_main(results), "leaders", "conflicts", "thirteen", "ycsb", "load", "failover", "throughput", "peers")
    (root / REPORT).parent.mkdir(exist_ok=True)
    (root / REPORT).write_text(document.page([results[name] for name in shown if name in results]), encoding="utf-8")


def filled(page: str, results: Results) -> str:
    """Return the text of a page with these results."""

    def figure(found: re.Match[str]) -> str:
        text = "\n\n".join(map(_markdown, _figure(found[2], results)))
        return f"{found[1]}\n{text}\n\n{found[3]}" if text else found[0]

    return _FIGURE.sub(figure, page)


def _markdown(piece: str | Table) -> str:
    if isinstance(piece, Table):
        rule = ["---" if at < piece.names else "--:" for at in range(len(piece.head))]
        return "\n".join(f"| {' | '.join(row)} |".replace("\n", " ") for row in (piece.head, rule, *piece.rows))
    return piece if piece.startswith(("```", "![")) else textwrap.fill(piece, 120, break_on_hyphens=False)


def _figure(name: str, results: Results) -> Pieces:
    if name == "headline":
        yield from _headline(results)
    elif name == "agreement":
        yield from _agreement(results)
    elif name == "tutorial":
        if name in results:
            yield f"```console varies\n$ epaxos status\n{results[name]['shown']}```"
            yield f"That is the output of a real run on {_hardware(results[name])}."
    elif name not in results:
        yield f"Not measured for this release. `make figures ARGS={name}` measures it."
    else:
        result = results[name]
        if pictures := _charts(name, result):
            yield "\n".join(f"![{chart.title}]({file})" for file, chart in pictures.items())
        yield from _TABLES[result["what"]](result)
        where = f"**Real**, on {_hardware(result)}" if PARTS[name].is_real else "**Virtual**, the same on any machine"
        yield f"{where}; {source_words(result['provenance'])}:"
        yield f"```text\nepaxos bench {result['command']}\n```"


def _hardware(result: Result) -> str:
    where = result["provenance"]
    trial = " (a small trial, perhaps on a busy machine: not sound)" * result["trial"]
    return f"{where['cpus']} CPUs ({where['processor']}) with Python {where['python']}{trial}"


def _main(results: Results) -> str:
    return "latency" if "latency" in results else "protocols"


def _charts(name: str, result: Result) -> dict[str, charts.Chart]:
    if name == "leaders":
        found = Findings(result)
        return {"latency.svg": compare.by_site(found, next(iter(found.loads)))}
    if name in _CURVES:
        return {f"{chart.slug}.svg": chart for chart in compare.curves(Findings(result))}
    return {"growth.svg": growth.chart(result)} if name == "growth" else {}


def _headline(results: Results) -> Pieces:
    """Yield the README's tables."""
    if result := results.get(_main(results)):
        found = Findings(result)
        names = {"epaxos": "EPaxos", "raft": "Raft", etcd.NAME: "etcd"}
        cells = [cell for cell in found.cells if cell["protocol"] in names]
        rows: dict[str, list[str]] = {}
        for cell in cells:
            for kind, each in cell["kinds"].items():
                text = f"{_whole(each['p50'])} / {_whole(each['p99'])}" + " (saturated)" * bool(doubts(cell))
                rows.setdefault(f"{kind}, {cell['keys']}", []).append(text)
        how = "**Virtual** time" if result["backend"] == "virtual" else f"**Real** processes on {_hardware(result)}"
        yield f"{how}, with the round trips of these regions, at {found.rates[0]:.0f} commands a second:"
        head = dict.fromkeys(names[each["protocol"]] + ", best leader" * bool(each["leader"]) for each in cells)
        yield Table(["median / p99, ms", *head], [[load, *row] for load, row in rows.items()], 1)
        yield from result["notes"]
    if result := results.get("peers"):
        medians = {(row["load"], row["system"]): row["median"] for row in result["rows"]}

        def row(title: str, load: str, name: str) -> list[str]:
            values = [medians.get((load, system), {}).get(name) for system in ("epaxos", etcd.NAME)]
            return [title, *(f"{each:,.0f}" if each and name == "per_s" else ms(each) for each in values)]

        yield f"**Real**, three durable replicas on the loopback. They and the load share {_hardware(result)}:"
        lines = [
            row("writes a second, 256 clients", "256 clients, one command each", "per_s"),
            row("writes a second, pipelined", "3 000 in flight", "per_s"),
            row("linearizable reads a second, pipelined", "GET, 3 000 in flight", "per_s"),
            row("a lone write, median ms", "one command", "p50"),
        ]
        yield Table(["", "EPaxos", "etcd"], lines, 1)


def _whole(us: float | None) -> str:
    return ABSENT if us is None else f"{us / 1000:.0f}"


def _agreement(results: Results) -> Pieces:
    """Yield the checks of our Raft against etcd, and of real against virtual time."""
    if "latency" not in results:
        yield from _figure("latency", results)
        return
    real, virtual = (_medians(results.get(name)) for name in ("latency", "protocols"))
    checks = [("our Raft against etcd, both real", real.get("raft", {}), real.get(etcd.NAME, {}), float)]
    checks += [(f"{name}: real against virtual", real.get(name, {}), virtual[name], abs) for name in virtual]
    rows = []
    for title, ours, theirs, size in checks:
        excess = {
            at: size(ours[at] - us) - VERDICT_TOLERANCE * us - VERDICT_SLACK_US
            for at, us in theirs.items()
            if at in ours
        }
        if excess:
            worst, within = max(excess, key=excess.__getitem__), sum(each <= 0 for each in excess.values())
            rows.append([title, f"{within} of {len(excess)}", worst, f"{ms(ours[worst])} against {ms(theirs[worst])}"])
    yield Table(["check", "medians that pass", "the worst one", "ms"], rows)


def _medians(result: Result | None) -> dict[str, dict[str, int]]:
    medians: dict[str, dict[str, int]] = {}
    for load, kind, cell in Findings(result).each() if result else ():
        own = {f"{kind} at {site}, {load}": us for site, us in cell["kinds"][kind]["sites"].items() if us}
        medians.setdefault(cell["protocol"], {}).update(own)
    return medians


def _compare(result: Result) -> Pieces:
    found = Findings(result)
    yield found.headline()
    yield found.latencies()
    yield from found.cautions()
    yield found.method()


def _contention(result: Result) -> Pieces:
    options = result["options"]
    rows = [
        [
            *(matrix, contention.LOADS[load].about),
            *(f"{_whole(each.get('p50_us'))} / {_whole(each.get('p99_us'))}" for each in systems.values()),
        ]
        for matrix, loads in result["cells"].items()
        for load, systems in loads.items()
    ]
    yield Table(["matrix", "load", *(f"{name}, p50 / p99" for name in options["systems"])], rows, 2)
    seeds = "one seed" if options["seeds"] == 1 else f"medians of {options['seeds']} seeds"
    yield f"Open loop, {options['rate_per_s']:g} commands/s at each site for {options['seconds']:g} s; {seeds}."


def _failover(result: Result) -> Pieces:
    columns = {
        "gap before": ("other", "before_us"),
        "gap while dead": ("other", "down_us"),
        "gap after the return": ("other", "back_us"),
        "longest wait": ("other", "wait_us"),
        "longest wait, hot key": ("shared", "wait_us"),
    }
    rows = [
        [
            *(each["protocol"], outage["site"] + ", the leader" * (outage["site"] == each["leader"])),
            *(
                _whole(max(gap[name] or 0 for gap in gaps if gap["kind"] == kind) or None)
                for kind, name in columns.values()
            ),
            str(sum(gap["unanswered"] for gap in gaps)),
        ]
        for each in result["timelines"]
        for outage, gaps in zip(each["outages"], each["gaps"], strict=True)
    ]
    yield Table(["protocol", "dead", *columns, "unanswered"], rows, 2)
    yield from failover.cautions(result)
    yield f"{real_or_virtual(result)}. Each site sends {result['load']['rate_per_s']:g} commands/s at equal intervals."


def _peers(result: Result) -> Pieces:
    rows = [[row["load"], row["system"], *peers.figures(row)] for row in peers.in_order(result)]
    yield Table(["load", "system", *peers.HEAD], rows, 2)
    yield f"Closed loop, medians of {result['options']['runs']} runs. A load writes unless it says GET."


def _throughput(result: Result) -> Pieces:
    rows = [
        [curve["protocol"], str(step["clients"]), f"{step['per_s']:,.0f}", ms(us["p50"]), ms(us["p99"])]
        for curve in result["curves"]
        for step in curve["steps"]
        for us in [step["took_us"]]
    ]
    yield Table(["protocol", "clients", "writes/s", "p50, ms", "p99, ms"], rows, 1)


def _growth(result: Result) -> Pieces:
    last = result["last"]
    yield (
        f"After {last['executed']:,} commands a replica uses {last['disk_bytes'] / 1e6:.0f} MB of disk and"
        f" {last['memory_bytes'] / 1e6:.0f} MB of memory. Restarted, it serves after {result['restart_s']:.1f} s."
    )


_TABLES: Final = {
    "compare": _compare,
    "contention": _contention,
    "failover": _failover,
    "peers": _peers,
    "throughput": _throughput,
    "growth": _growth,
}
