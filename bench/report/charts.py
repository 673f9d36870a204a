"""Charts as data, and their drawing by matplotlib, which is optional."""

import csv
import html
import io
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from importlib.util import find_spec
from itertools import compress, cycle, zip_longest
from typing import Any, Final, Literal, NamedTuple

HOW: Final = "Charts need the extra `bench`. To get them: pip install matplotlib"
_UNDATED: Final[dict[str, dict[str, None]]] = {
    "pdf": {"CreationDate": None},
    "png": {},
    "svg": dict.fromkeys(("Date", "Creator", "Format", "Type")),
}
FORMATS: Final = tuple(_UNDATED)

_INK: Final = "#1b1f24"
_COLOURS: Final = ("#009e73", "#d55e00", "#0072b2", "#e69f00", "#cc79a7", "#56b4e9", "#888888")
"""Readers with a colour vision deficiency can tell these apart."""
_OWNERS: Final = {"epaxos": _COLOURS[0], "raft": _COLOURS[1], "etcd": _COLOURS[2]}
"""The systems that have the same colour in every chart."""
_LABELLED_BARS_MAX: Final = 15
_AXIS_LETTERS: Final = 60
"""The letters that fit side by side under the bars."""
_LETTERS_AN_INCH: Final = 15
_HANDLE_LETTERS: Final = 6
"""The width of a legend's letters, and of the sample of colour before each label."""
_STYLE: Final = {
    **dict.fromkeys(("text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color"), _INK),
    **dict.fromkeys(("axes.spines.top", "axes.spines.right", "legend.frameon", "text.parse_math"), False),
    "font.sans-serif": ["DejaVu Sans"],
    "axes.axisbelow": True,
    "svg.fonttype": "none",
    "svg.hashsalt": "epaxos",
    "pdf.fonttype": 42,  # publishers refuse Type 3 fonts
}


class Series(NamedTuple):
    """One curve, or the bars of one colour. For bars, x is the name of a group."""

    name: str
    points: Sequence[tuple[float | str, float | None]]
    intervals: Sequence[tuple[float, float] | None] = ()
    """The ends of the confidence interval of each point."""
    doubts: Sequence[bool] = ()
    """True for each point of a run that was saturated or lost commands. Such a point is not drawn."""
    hollow: Sequence[bool] = ()
    """True for each point at which the CPUs were saturated, in a chart that is about that limit."""
    computed: Sequence[float | None] = ()
    """The computed value of each bar, which a line across it shows."""
    label: str = ""
    """Its name in the legend, if that differs from `name`, which the CSV has."""

    def plan(self) -> Series:
        """Return the computed values as a series."""
        return Series(f"{self.name}, computed", [(x, y) for (x, _), y in zip(self.points, self.computed, strict=False)])

    def rows(self) -> list[tuple[Any, float, tuple[float, float] | None, bool]]:
        """Return (x, y, interval, doubt) of the points that have a value."""
        found = zip_longest(self.points, self.intervals, self.doubts)
        return [(at[0], at[1], ends, bool(doubt)) for at, ends, doubt in found if at and at[1] is not None]

    def shown(self) -> list[tuple[Any, float, float, float]]:
        """Return (x, y, the interval's length below y, its length above y) of the points that are drawn."""
        trusted = ((x, y, ends or (y, y)) for x, y, ends, doubt in self.rows() if not doubt)
        return [(x, y, y - low, high - y) for x, y, (low, high) in trusted]


class Band(NamedTuple):
    """A shaded range of the horizontal axis, and its name."""

    left: float
    right: float
    name: str


@dataclass(frozen=True)
class Chart:
    """One chart."""

    title: str
    method: str
    """Says whether the figures are real or virtual. It is part of the picture, so that a copy keeps it."""
    x: str
    y: str
    series: Sequence[Series]
    style: Literal["points", "curves", "bars", "dots"] = "points"
    """`dots` compares two figures of one unit. The points are not joined, and a line shows where both are equal."""
    bands: Sequence[Band] = ()
    marks: Series | None = None
    """A line across each group of bars."""
    is_logarithmic: bool = False
    """True for a horizontal axis with equal factors, and not equal steps."""
    replacement: str = ""
    """A sentence that a page shows instead of the chart, if the picture would show nothing."""
    ticks: Mapping[str, str] = field(default_factory=dict)
    """A group of bars -> its name under the axis, if that differs from its name in the CSV."""
    is_on_page: bool = True
    """False for one of many like charts, which only `--charts` writes."""

    @property
    def slug(self) -> str:
        """The title as the name of a file."""
        return "-".join(re.findall(r"[a-z0-9]+", self.title.lower()))

    @property
    def is_empty(self) -> bool:
        """True if the chart has no point to draw."""
        return not any(each.shown() for each in self.series)

    def as_csv(self) -> str:
        """Return the data, a row for each point."""
        text = io.StringIO()
        writer = csv.writer(text, lineterminator="\n")
        writer.writerow(["series", self.x, self.y, "95 % interval (+/-)", "saturated", "method", "low", "high"])
        for each in filter(None, [*self.series, *map(Series.plan, self.series), self.marks]):
            for x, y, ends, doubt in each.rows():
                error, low, high = (round(at, 4) for at in ((ends[1] - ends[0]) / 2, *ends)) if ends else ("", "", "")
                writer.writerow([each.name, x, round(y, 4), error, int(doubt), self.method, low, high])
        return text.getvalue()


def available() -> bool:
    """True if matplotlib is installed."""
    return find_spec("matplotlib") is not None


def drawn(chart: Chart, kind: str, *, transparent: bool = False, inches: float = 5.4) -> bytes:
    """Return a chart as a file in one of `FORMATS`. The same chart gives the same bytes."""
    with import_module("matplotlib").rc_context(_STYLE):
        height = 3.3 + 0.2 * (len(chart.series) // 3)
        figure = import_module("matplotlib.figure").Figure(figsize=(inches, height), layout="constrained")
        axes = figure.subplots()
        {"bars": _bars, "dots": _dots}.get(chart.style, _lines)(axes, chart)
        figure.suptitle(textwrap.fill(chart.title, 56), fontsize=11, fontweight="bold")
        doubted = any(any(each.doubts) for each in chart.series)
        notes = ["Runs that were saturated or lost commands are left out"] * doubted
        if any(any(each.hollow) for each in chart.series):
            notes = ["A line ends, with a hollow point, where the machine's CPUs are saturated"]
        axes.set_title("\n".join([textwrap.fill(chart.method, int(13 * inches)), *notes]), fontsize=9)
        axes.set(xlabel=chart.x, ylabel=chart.y, ylim=(0, 1.06 * axes.get_ylim()[1]))
        axes.grid(axis="y", alpha=0.3)
        if axes.get_legend_handles_labels()[0]:
            columns = _columns(axes.get_legend_handles_labels()[1], inches)
            figure.legend(loc="outside lower center", ncols=columns, fontsize=9, columnspacing=1, handlelength=1.5)
        file = io.BytesIO()
        figure.savefig(file, format=kind, dpi=200, metadata=_UNDATED[kind], transparent=transparent)
    return file.getvalue()


def _columns(labels: Sequence[str], inches: float) -> int:
    """Return the most columns in which a legend fits the width of its chart."""
    if sum(len(each) + _HANDLE_LETTERS for each in labels) <= _LETTERS_AN_INCH * inches:
        return len(labels)
    return max(1, int(_LETTERS_AN_INCH * inches) // (max(map(len, labels)) + _HANDLE_LETTERS))


def inline(chart: Chart, name: str) -> str:
    """Return a chart as HTML in the colour of the page's text. `name` makes its ids unique."""
    text = drawn(chart, "svg", transparent=True).decode()
    text = re.sub(r'( id="|href="#|url\(#)', rf"\1{name}-", text[text.index("<svg") :])
    text = " ".join(text.replace(_INK, "currentColor").split())
    return f'<figure role="img" aria-label="{html.escape(f"{chart.title}. {chart.method}")}">{text}</figure>'


def colours(chart: Chart) -> Iterator[tuple[str, bool]]:
    """Yield the colour of each series, and whether an earlier series has it too.

    The first series of a system in `_OWNERS` gets its colour. In a chart about such systems, no other series does.
    """
    systems = [each.name.partition(",")[0] for each in chart.series]
    is_about_owners = not _OWNERS.keys().isdisjoint(systems)
    free = cycle(each for each in _COLOURS if not (is_about_owners and each in _OWNERS.values()))
    used: set[str] = set()
    for system in systems:
        colour = _OWNERS[system] if system in _OWNERS and _OWNERS[system] not in used else next(free)
        yield colour, colour in used
        used.add(colour)


def _lines(axes: Any, chart: Chart) -> None:
    styles = zip(chart.series, colours(chart), cycle("os^vDx"), cycle(("-", "--", ":")), strict=False)
    for each, (colour, _), marker, dashes in styles:
        if not (rows := each.shown()):
            continue
        xs, ys, below, above = zip(*rows, strict=True)
        shape = marker * (chart.style == "points")
        axes.plot(xs, ys, dashes, color=colour, marker=shape, markersize=4, label=each.label or each.name)
        for x, y in compress(each.points, each.hollow):
            axes.plot(x, y, color=colour, marker=shape, markersize=6, markerfacecolor="white", zorder=3)
        if any(below + above):
            axes.errorbar(xs, ys, (below, above), fmt="none", color=colour, capsize=2)
    if chart.is_logarithmic:
        axes.set_xscale("log")
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.xaxis.set_minor_formatter("")
    for band in chart.bands:
        axes.axvspan(band.left, band.right, color="grey", alpha=0.15, linewidth=0)
        axes.text(band.left, 0.99, f" {band.name}", transform=axes.get_xaxis_transform(), va="top", fontsize=8)


def _dots(axes: Any, chart: Chart) -> None:
    for each, (colour, _), marker in zip(chart.series, colours(chart), cycle("os^vDx"), strict=False):
        xs, ys, *_ = zip(*each.shown(), strict=True)
        axes.plot(xs, ys, marker, color=colour, markersize=3.5, alpha=0.7, label=each.label or each.name)
    axes.axline((0, 0), slope=1, color=_INK, linewidth=1)
    axes.set_xlim(left=0)


def _bars(axes: Any, chart: Chart) -> None:
    groups = list(dict.fromkeys(x for each in chart.series for x, _ in each.points))
    width = 0.84 / len(chart.series)
    is_labelled = len(groups) * len(chart.series) <= _LABELLED_BARS_MAX
    for at, (each, (colour, is_repeated)) in enumerate(zip(chart.series, colours(chart), strict=True)):
        if not (rows := each.shown()):
            continue
        names, ys, below, above = zip(*rows, strict=True)
        xs = [groups.index(name) - 0.42 + (at + 0.5) * width for name in names]
        yerr = (below, above) if any(below + above) else None
        look = {"color": colour, "hatch": "//" * is_repeated, "label": each.label or each.name}
        bars = axes.bar(xs, ys, 0.92 * width, yerr=yerr, ecolor=_INK, **look)
        if is_labelled:
            axes.bar_label(bars, [f"{y:,.0f}" for y in ys], fontsize=8, padding=2)
    computed = [
        (y, left, left + width)
        for at, each in enumerate(chart.series)
        for x, y, _, _ in each.plan().rows()
        for left in [groups.index(x) - 0.42 + at * width]
    ]
    if computed:
        axes.hlines(*zip(*computed, strict=True), color=_INK, linewidth=1.5, label="computed")
    if chart.marks is not None:
        marks = [(y, groups.index(x) - 0.46, groups.index(x) + 0.46) for x, y, _, _ in chart.marks.rows()]
        axes.hlines(*zip(*marks, strict=True), color=_INK, linewidth=1, linestyle=":", label=chart.marks.name)
    _name_groups(axes, [chart.ticks.get(name, name) for name in map(str, groups)])


def _name_groups(axes: Any, names: list[str]) -> None:
    """Write the names under the bars: in several lines if they are long, or else slanted under a taller chart."""
    room = _AXIS_LETTERS // len(names) - 1
    wrapped = [_wrapped(name, room) for name in names]
    if max(len(line) for lines in wrapped for line in lines) <= room:
        axes.set_xticks(range(len(names)), map("\n".join, wrapped), fontsize=9)
        more_inches = 0.15 * (max(map(len, wrapped)) - 1)
    else:
        names = [name.replace("\n", " ") for name in names]
        axes.set_xticks(range(len(names)), names, fontsize=9, rotation=45, ha="right", rotation_mode="anchor")
        more_inches = 0.05 * max(map(len, names))
    axes.figure.set_figheight(axes.figure.get_figheight() + more_inches)


def _wrapped(name: str, room: int) -> list[str]:
    """Return the lines of a name, which may break after a hyphen or an underscore."""
    lines = []
    for given in name.split("\n"):
        lines.append("")
        for piece in re.split(r"(?<=[-_])", given):
            if lines[-1] and len(lines[-1] + piece) > room:
                lines.append("")
            lines[-1] += piece
    return lines
