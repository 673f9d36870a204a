"""Draw `latency.svg` from a result of `epaxos bench compare`, given on stdin. `make chart` runs both."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from epaxos.bench.report.svg import Axes

WIDTH: Final = 760
HEIGHT: Final = 250
HEADER: Final = 76
COLOURS: Final = ("#0b7a57", "#7f9cc9", "#c9ced6")
NAMES: Final = ("EPaxos", "Raft, best leader", "Raft, worst leader")
STYLE: Final = "text{font:13px sans-serif;fill:#1b1f24}.grid{stroke:#e6e9ed}.title{font-size:16px;font-weight:bold}"


def header(cells: list[Any]) -> Iterator[str]:
    yield '<text class="title" x="12" y="24">Median latency of a client in each of five AWS regions</text>'
    yield '<text x="12" y="44">Simulated in virtual time, without conflicts. Lower is better.</text>'
    for x, colour, name, cell in zip((52, 146, 336), COLOURS, NAMES, cells, strict=True):
        leader = f" ({cell['leader']})" if cell["leader"] else ""
        yield f'<rect x="{x}" y="60" width="12" height="12" fill="{colour}"/>'
        yield f'<text x="{x + 18}" y="71">{name}{leader}</text>'


def bars(sites: list[str], cells: list[Any]) -> str:
    medians = {site: [cell["sites"][site]["execute_us"]["p50"] / 1000 for cell in cells] for site in sites}
    axes = Axes(WIDTH, HEIGHT, (0, len(sites)), (0, 1.05 * max(map(max, medians.values()))))
    axes.grid("ms")
    for at, site in enumerate(sites):
        for offset, colour, ms in zip((0.24, 0.5, 0.76), COLOURS, medians[site], strict=True):
            (x, top), (_, bottom) = axes.at(at + offset, ms), axes.at(0, 0)
            axes.add(f'<rect x="{x - 16:.1f}" y="{top}" width="32" height="{bottom - top:.1f}" fill="{colour}"/>')
            axes.add(f'<text x="{x}" y="{top - 4:.1f}" text-anchor="middle">{ms:.0f}</text>')
        x, y = axes.at(at + 0.5, 0)
        axes.add(f'<text x="{x}" y="{y + 20}" text-anchor="middle">{site}</text>')
    return axes.text("Median latency").replace("<svg ", f'<svg y="{HEADER}" width="{WIDTH}" height="{HEIGHT}" ')


if __name__ == "__main__":
    result, height = json.load(sys.stdin), HEADER + HEIGHT
    Path(__file__).with_name("latency.svg").write_text(
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">'
        f'<style>{STYLE}</style><rect width="100%" height="100%" fill="#fff"/>'
        f"{''.join(header(result['cells']))}{bars(result['sites'], result['cells'])}</svg>\n",
        encoding="utf-8",
    )
