"""The type of an option with some well-known values, and others that take time to find."""

from collections.abc import Callable, Iterable
from typing import Any

import click

from epaxos.errors import ConfigError


class OpenChoice(click.Choice):  # type: ignore[type-arg]  # click 8.1 takes no parameter
    """The help lists `known`. A value is accepted unless `check` raises ConfigError."""

    def __init__(self, known: Iterable[str], check: Callable[[str], object]) -> None:
        super().__init__(list(known))
        self._check = check

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            self._check(value)
        except ConfigError as error:
            self.fail(str(error), param, ctx)
        return value
