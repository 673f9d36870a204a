"""Options that several commands of `epaxos topology` share."""

from typing import TYPE_CHECKING, Final

import click

from epaxos.errors import ConfigError
from epaxos.topology.files import load

if TYPE_CHECKING:
    from epaxos.topology.matrix import Matrix

as_json: Final = click.option("--json", "as_json", is_flag=True, help="Print JSON, times in integer microseconds.")
sites_option: Final = click.option("--sites", default="", metavar="A,B,…", help="Only these sites, in this order.")


def site_names(text: str) -> tuple[str, ...]:
    """Return the names in the value of `--sites`."""
    return tuple(site.strip() for site in text.split(",")) if text else ()


def client_weights(text: str) -> dict[str, float]:
    """Return site -> weight for a value of `--clients` such as `CA=3,VA`. Raises ConfigError."""
    weights: dict[str, float] = {}
    for word in text.split(",") if text else ():
        site, equals, weight = word.partition("=")
        try:
            weights[site.strip()] = float(weight) if equals else 1.0
        except ValueError:
            raise ConfigError(f"clients {word!r}: expected SITE or SITE=WEIGHT") from None
    return weights


def holder_sites(matrix: Matrix, text: str) -> tuple[str, ...]:
    """Return the sites of a value of `--local-reads`: `all`, or such as `CA,IR`. Raises ConfigError."""
    sites = matrix.sites if text == "all" else tuple(word.strip() for word in text.split(","))
    for site in sites:
        matrix.index(site)
    return sites


def choose(name_or_path: str, sites: str) -> Matrix:
    """Return a matrix, reduced to `sites` if any are named. Raises ConfigError as `load`."""
    return load(name_or_path, site_names(sites))
