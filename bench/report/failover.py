"""The section of a report about failover."""

import html
from collections.abc import Iterator, Sequence
from statistics import median
from typing import Any, Final

from epaxos.bench.harness.places import in_words
from epaxos.bench.harness.tuning import tuned
from epaxos.bench.report.charts import Band, Chart, Series
from epaxos.bench.report.conclusions import LAG_MAX_US, Table, real_or_virtual
from epaxos.bench.report.faults import median_and_worst
from epaxos.bench.report.page import folded, paragraph, table
from epaxos.bench.report.plain import Key, Result
from epaxos.protocols.registry import title_of
from epaxos.runtime.terminal.columns import ABSENT, ms

_OVER_SEEDS: Final = {
    "longest wait:\nhot key": ("shared", "wait_us"),
    "longest wait:\nother keys": ("other", "wait_us"),
    "longest gap:\nbefore": ("other", "before_us"),
    "longest gap:\nwhile dead": ("other", "down_us"),
    "longest gap:\nafter the return": ("other", "back_us"),
    "longest gap:\nin the catch-up": ("other", "catch_up_us"),
}
"""The title of a column -> the kind of key, and the field of `Gap`."""


def label(timeline: Result) -> str:
    """Return the name of a timeline's system."""
    protocol: str = timeline["protocol"]
    return tuned(protocol) if timeline.get("is_tuned") else protocol


def _legend(timeline: Result) -> str:
    return title_of(timeline["protocol"]) + ", tuned" * bool(timeline.get("is_tuned"))


def _by_system(result: Result) -> dict[str, list[Result]]:
    """Return the timelines of each system, one for each seed."""
    systems: dict[str, list[Result]] = {}
    for timeline in result["timelines"]:
        systems.setdefault(label(timeline), []).append(timeline)
    return systems


def over_seeds(result: Result) -> Table:
    """Return a row for each death and system: the worst surviving site, as the median and the worst of the seeds."""
    rows = []
    for number, outage in enumerate(result["timelines"][0]["outages"]):
        for name, seeds in _by_system(result).items():
            leader, gaps = seeds[0]["leader"], [each["gaps"][number] for each in seeds]
            role = "" if leader is None else ", leader" if leader == outage["site"] else ", follower"
            own = [each["own_unanswered"][number] for each in seeds if each.get("own_unanswered")]
            rows.append(
                [
                    *(outage["site"] + role, name),
                    *(median_and_worst(longest(each, *column) for each in gaps) for column in _OVER_SEEDS.values()),
                    str(sum(gap["unanswered"] for each in gaps for gap in each)),
                    str(sum(own)) if own else ABSENT,
                ]
            )
    return Table(["dead", "system", *_OVER_SEEDS, "failed:\nelsewhere", "failed:\nown clients"], rows, 2)


def longest(gaps: Sequence[Result], kind: str, name: str) -> int | None:
    """Return the highest value of a field among the gaps of a kind of key."""
    return max((gap[name] for gap in gaps if gap["kind"] == kind and gap.get(name) is not None), default=None)


def section(result: Result) -> Iterator[str | Chart]:
    """Yield the answers and latencies over time, the longest gaps, and a table of all sites, for the first seed.

    A further table has all seeds.
    """
    load, timelines = result["load"], [seeds[0] for seeds in _by_system(result).values()]
    first, second = (each["site"] for each in timelines[0]["outages"])
    led = " and ".join(dict.fromkeys(title_of(each["protocol"]) for each in timelines if each["leader"] == second))
    yield "<h2>When a site dies</h2>"
    yield f"<p>{html.escape(_headline(timelines))}</p>"
    if load.get("seeds", 1) > 1:
        yield paragraph(f"That and the charts are of the first seed. The median of {load['seeds']} seeds (the worst):")
        summary = over_seeds(result)
        yield table(summary.head, summary.rows)
    yield paragraph(
        f"{load['rate_per_s']:g} commands/s at each of {len(result['sites'])} sites"
        f"{capacity_words(result)}; open loop at equal intervals; {100 * load['shared']:g} % write one key from all"
        " sites, the others write keys of their own."
        f" {first} is killed and comes back, then {second}{led and f', which leads {led}'}; shaded"
        f" while dead. {in_words(result['backend']).capitalize()}.",
        "dim",
    )
    syncs = [f"{label(each)} {ms(each['longest_sync_us'])} ms" for each in timelines if each["longest_sync_us"]]
    if syncs:
        yield paragraph(f"The longest sync of a disk, which delays answers: {', '.join(syncs)}.", "dim")
    yield from (paragraph(text, "caution") for text in cautions(result))
    bands = [
        Band(each["killed_us"] / 1e6, each["restarted_us"] / 1e6, f"{each['site']} dead")
        for each in timelines[0]["outages"]
    ]
    bucket_us = result["bucket_us"]
    charts = (
        ("other", 0, "answers/s", "Answers at all sites, unshared keys"),
        ("other", 2, "ms", "The longest wait, unshared keys"),
        ("shared", 2, "ms", "The longest wait, shared key"),
    )
    for kind, column, unit, caption in charts:
        lines = [
            Series(label(each), _points(each["series"]["all"][kind], column, bucket_us), label=_legend(each))
            for each in timelines
        ]
        yield Chart(caption, real_or_virtual(result), "s", unit, lines, style="curves", bands=bands)
    yield folded("Every surviving site", _gaps_table(timelines))


def cautions(result: Result) -> Iterator[str]:
    """Yield a sentence for each replica that came back too late, and for a saturated load generator."""
    for each in result["timelines"]:
        for dead in each["outages"]:
            if dead["serving_us"] > dead["until_us"]:
                yield f"{label(each)}: {dead['site']} came back too late for its gaps to be valid: raise --seconds."
        if (each["lag_p99_us"] or 0) > LAG_MAX_US:
            yield f"{label(each)}: the load generator was {ms(each['lag_p99_us'])} ms late (p99): lower --rate."


def _points(buckets: Sequence[Sequence[int | None]], column: int, bucket_us: int) -> list[tuple[float, float]]:
    """Return (seconds, value) in the middle of each bucket: counts as a rate, latencies in milliseconds."""
    scale = 1e6 / bucket_us if column == 0 else 1e-3
    points = []
    for at, bucket in enumerate(buckets):
        value = bucket[column]
        if value is not None:
            points.append(((at + 0.5) * bucket_us / 1e6, value * scale))
    return points


def _headline(timelines: Sequence[dict[str, Any]]) -> str:
    """Return the longest gaps, in one sentence for each protocol."""
    sentences = []
    for timeline in timelines:
        found = []
        for outage, gaps in zip(timeline["outages"], timeline["gaps"], strict=True):
            longest = max((gap for gap in gaps if gap["kind"] == "other"), key=lambda gap: gap["down_us"])
            led = ", the leader," if outage["site"] == timeline["leader"] else ""
            found.append(f"{ms(longest['down_us'])} ms while {outage['site']}{led} was dead")
        sentences.append(f"{label(timeline)}: {' and '.join(found)}")
    return (
        "The longest time without an answer at any surviving site, on keys that the dead site did not write: "
        + "; ".join(sentences)
        + "."
    )


def _gaps_table(timelines: Sequence[dict[str, Any]]) -> str:
    head = ["dead", "protocol", "site", "RTT", "gap before", "dead", "back", "wait before", "dead"]
    head += ["shared: before", "dead", "lost"]
    rows = []
    for timeline in timelines:
        for outage, gaps in zip(timeline["outages"], timeline["gaps"], strict=True):
            kinds = {(gap["site"], gap["kind"]): gap for gap in gaps}
            for site in dict.fromkeys(gap["site"] for gap in gaps):
                other, shared = kinds[site, "other"], kinds[site, "shared"]
                names = ("rtt_us", "before_us", "down_us", "back_us", "wait_before_us", "wait_us")
                rows.append(
                    [
                        *(outage["site"], label(timeline), site),
                        *(ms(other[name]) for name in names),
                        *(ms(shared[name]) for name in ("wait_before_us", "wait_us")),
                        str(other["unanswered"] + shared["unanswered"]),
                    ]
                )
    return table(head, rows) + (
        '<p class="dim">Milliseconds, on keys that are not shared. A gap is the longest time without an answer:'
        " before the first death, while the replica was dead, and from its restart on. RTT: the computed round trip to"
        " the nearest majority of live replicas, which every decision needs. Wait: the longest latency of the commands"
        " open then. Shared: the same on the key that all sites write. Lost: commands that were refused or never"
        " answered.</p>"
    )


def capacity_words(result: Result) -> str:
    """Return the capacity that the load of a result is half of, in words, if it is."""
    if not result["load"]["half_of_capacity"]:
        return ""
    slower = min(result["timelines"], key=lambda each: each["capacity_per_s"])
    return f", half of the {slower['capacity_per_s']:.0f} that {slower['protocol']} takes here before commands queue"


def metrics(result: Result) -> Iterator[tuple[Key, float]]:
    """Yield the milliseconds without an answer, and of waiting, at every surviving site: the medians of the seeds."""
    seeds: dict[Key, list[int]] = {}
    for timeline in result["timelines"]:
        for outage, gaps in zip(timeline["outages"], timeline["gaps"], strict=True):
            for gap in gaps:
                for name, us in (("gap", gap["down_us"]), ("wait", gap["wait_us"])):
                    if us is not None:
                        key = Key(f"{outage['site']} dead", label(timeline), gap["site"], f"{gap['kind']} {name}, ms")
                        seeds.setdefault(key, []).append(us)
    for key, times_us in seeds.items():
        yield key, median(times_us) / 1000
