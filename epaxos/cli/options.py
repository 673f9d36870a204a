"""Options that several commands have."""

from __future__ import annotations

import click

json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON to stdout, and messages to stderr.")
config_option = click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False),
    default="cluster.toml",
    show_default=True,
    help="The cluster's configuration file.",
)
set_option = click.option(
    "--set",
    "overrides",
    multiple=True,
    metavar="KEY=VALUE",
    help="Override a setting, such as limits.window=512.",
)
