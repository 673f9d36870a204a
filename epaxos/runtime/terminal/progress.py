"""The progress line of a long command, drawn by `rich`.

It is drawn only when the command reports: a thread would disturb benchmarks, and commands that fork.
"""

import re
import time
from typing import Final

from rich.console import Console
from rich.progress import BarColumn, Progress, SpinnerColumn, TaskProgressColumn, TimeRemainingColumn
from rich.table import Column, Table
from rich.text import Text

DRAW_EVERY_S: Final = 0.1
_NUMBER: Final = r"\d+(?:,\d{3})*(?:\.\d+)?"
_SHARE: Final = re.compile(f"({_NUMBER}) of ({_NUMBER})")


class ProgressLine:
    """A bar with the remaining time if the text says `N of M`, and otherwise a spinner."""

    def __init__(self) -> None:
        self._screen = Console(stderr=True)
        self._progress = Progress(console=self._screen, auto_refresh=False, speed_estimate_period=600)
        self._progress.add_task("", total=None)
        self._spinner = SpinnerColumn()
        self._drawn = "", 0.0
        """The last text without its numbers, and its time."""

    def draw(self, text: str) -> str | None:
        """Return a line that fits the terminal, or None if only numbers have changed since a moment ago."""
        step, now_s = re.sub(_NUMBER, "", text), time.monotonic()
        if step == self._drawn[0] and now_s - self._drawn[1] < DRAW_EVERY_S:
            return None
        self._drawn = step, now_s
        (task,) = self._progress.tasks
        cells = [self._spinner(task)]
        if share := _SHARE.search(text):
            done, total = (float(number.replace(",", "")) for number in share.groups())
            if task.total is None or task.finished or done < task.completed:
                self._progress.reset(task.id, total=total, completed=int(done))
            self._progress.update(task.id, total=total, completed=done)
            cells = [BarColumn(min(30, self._screen.width // 6))(task), TaskProgressColumn()(task)]
            if task.time_remaining:
                cells.append(TimeRemainingColumn(compact=True).render(task).append(" left"))
        line = Table.grid(*(Column(no_wrap=True) for _ in cells), Column(ratio=1), padding=(0, 1), expand=True)
        line.add_row(*cells, Text(" ".join(text.split()), no_wrap=True, overflow="ellipsis"))
        with self._screen.capture() as capture:
            self._screen.print(line, width=self._screen.width - 1)
        return capture.get().rstrip()
