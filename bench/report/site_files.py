"""From the files of `epaxos bench site` to one comparison. The files with the same start make one cell.

Saturation is noticed only on the machines that ran the load.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from epaxos.bench.harness.comparison import Cell, Comparison, Seen, summed
from epaxos.bench.harness.provenance import source_words
from epaxos.bench.load.workload import CellLoad
from epaxos.bench.report.plain import Result
from epaxos.errors import ConfigError
from epaxos.topology import Matrix

_OF_ALL: Final = ("cluster", "cluster_id", "voters", "version", "cluster_version", "load")
_OF_A_RUN: Final = ("protocol", "leader", "prefix")


def merged(results: Sequence[Result]) -> list[Result]:
    """Return the results, with those of sites as one comparison in front. Raises ConfigError if they do not fit."""
    sites = [each for each in results if each["what"] == "site"]
    if not sites:
        return list(results)
    head = {"what": "compare", "provenance": sites[0]["provenance"]}
    whole = head | comparison(sites)
    if len(sources := dict.fromkeys(source_words(each["provenance"]) for each in sites)) > 1:
        whole["notes"] = [*whole["notes"], f"The sites ran the load with different builds: {', '.join(sources)}."]
    return [whole, *(each for each in results if each["what"] != "site")]


def comparison(files: Sequence[Result]) -> Result:
    """Return the results of sites in the form of `compare`. Raises ConfigError if they do not fit."""
    _check_equal(files, _OF_ALL)
    runs: dict[int, list[Result]] = {}
    for each in files:
        runs.setdefault(each["start_s"], []).append(each)
    cells = [_cell(run) for run in runs.values()]
    if len({cell.label for cell in cells}) < len(cells):
        starts = ", ".join(f"{each['site']} at {each['start_s']}" for each in files)
        raise ConfigError(f"these sites had no common start ({starts}): give all the same --start")
    if len({tuple(cell.sites) for cell in cells}) > 1:
        raise ConfigError("these runs have files of different sites: give the same sites for each")
    first, matrix = files[0], _matrix(files).only(list(cells[0].sites))
    notes = [
        f"{each['site']}: {f'{count} × ' * (count > 1)}{why}."
        for each in files
        for why, count in each["reasons"].items()
    ]
    if absent := [site for site in first["voters"] if site not in matrix.sites]:
        notes.append(f"These figures lack the results of {', '.join(absent)}.")
    return Comparison(
        matrix=matrix.name,
        backend="live",
        load=first["load"],
        sites=matrix.sites,
        rtt_us=matrix.rtt_us,
        cells=cells,
        notes=notes,
    ).to_json()


def _cell(run: Sequence[Result]) -> Cell:
    _check_equal(run, _OF_A_RUN)
    first, matrix = run[0], _matrix(run)
    seen = {each["site"]: Seen(**each["seen"]) for each in sorted(run, key=lambda each: matrix.index(each["site"]))}
    if len(seen) < len(run):
        raise ConfigError(f"a site is there twice: {', '.join(each['site'] for each in run)}")
    cell = summed(matrix, first["protocol"], first["leader"], CellLoad(**first["load"]), seen)
    return replace(cell, busy_share=max(each["busy_share"] or 0 for each in run))


def _check_equal(files: Sequence[Result], names: Sequence[str]) -> None:
    first, *others = ({"burst": 1} | each["load"] | each for each in files)  # earlier releases have no bursts
    fields = [field for name in names for field in (first["load"] if name == "load" else [name])]
    for other in others:
        for name in fields:
            if other[name] != first[name]:
                sites = " and ".join(dict.fromkeys([first["site"], other["site"]]))
                raise ConfigError(
                    f"the results of {sites} differ in {name} ({first[name]} and"
                    f" {other[name]}): they cannot be merged, so report them apart"
                )


def _matrix(files: Sequence[Result]) -> Matrix:
    return symmetric(files[0]["cluster"], files[0]["voters"], {each["site"]: each["links_us"] for each in files})


def symmetric(name: str, sites: Sequence[str], links_us: Mapping[str, Mapping[str, int]]) -> Matrix:
    """Return the matrix with the mean of what both ends of each link measured, and 0 where neither did."""

    def between_us(a: str, b: str) -> int:
        known = [links_us[one][other] for one, other in ((a, b), (b, a)) if other in links_us.get(one, ())]
        return sum(known) // max(1, len(known))

    return Matrix(name=name, sites=tuple(sites), rtt_us=tuple(tuple(between_us(a, b) for b in sites) for a in sites))
