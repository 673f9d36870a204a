"""Output of commands: results on stdout, as a table or as JSON, and everything else on stderr if stdout is JSON.

`exit_code` alone defines what an outcome means to a shell script. `run_line` runs every command line.
"""

import io
import json
import os
import re
import shutil
import stat
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from epaxos.errors import AddressUnavailable, ConfigError, ConfigWarning, EpaxosError, Unknown, redacted

if TYPE_CHECKING:
    from epaxos.runtime.terminal.progress import ProgressLine

EXIT_DONE: Final = 0
EXIT_FAILED: Final = 1
"""Certainly not applied."""
EXIT_USAGE: Final = 2
"""The command line or the configuration is wrong."""
EXIT_UNKNOWN: Final = 3
"""It may or may not have been applied."""
EXIT_INTERRUPTED: Final = 130

_SECRET: Final = re.compile(r"""(password|peer_key|secret)["']?\s*=\s*["']""")
"""A secret in the text of a `cluster.toml`, also in an inline table or a comment."""
_ERASE: Final = "\r\x1b[2K"
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""The characters that a terminal takes as commands: all control characters but tab and newline."""


class OutputFailed(OSError):
    """A line could not be printed, so the caller has not learned what the command did.

    `epaxos incr visits >/dev/full` has counted by then. With exit code 1, a script would count again.
    """


def echo(text: str, *, err: bool = False) -> None:
    """Print a line that may contain stored data. A terminal gets control characters escaped, a pipe unchanged."""
    stream = sys.stderr if err else sys.stdout
    _print((escaped(text) if stream is not None and stream.isatty() else text) + "\n", err=err)


def _print(text: str, *, err: bool) -> None:
    """Write to stdout or stderr. Raises OutputFailed, and discards all later output to that stream."""
    try:
        # without `color`, click would strip escape sequences from piped values
        click.echo(text, nl=False, err=err, color=True)
    except OSError as error:
        # Python would fail again on the buffer when it ends, and replace the exit code by 120.
        with suppress(OSError), Path(os.devnull).open("wb") as nowhere:
            os.dup2(nowhere.fileno(), (sys.stderr if err else sys.stdout).fileno())
        raise OutputFailed(f"cannot print: {error.strerror}. The command may have taken effect") from error


def escaped(text: str) -> str:
    """Return the text with control characters in JSON's notation, so that JSON output stays valid."""
    return _CONTROL.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


class Console:
    """The output of one command."""

    def __init__(self, as_json: bool) -> None:
        self.as_json = as_json
        self.progress_shown = sys.stderr.isatty()
        self._line: ProgressLine | None = None
        self.exit_done = EXIT_DONE
        """The exit code of a command that found nothing wrong, finished or interrupted."""

    @property
    def width(self) -> int | None:
        """The columns of the terminal that shows results, or None if a program may parse the lines of a table.

        A program reads through a pipe, or through a terminal without a size, as a script gets from `docker run -t`.
        """
        if sys.stdout is None or not sys.stdout.isatty():
            return None
        return shutil.get_terminal_size(fallback=(0, 0)).columns or None

    def say(self, text: str) -> None:
        """Print text for people, on stderr if stdout is JSON."""
        self.progress_done()
        echo(text, err=self.as_json)

    def result(self, value: object, text: str) -> None:
        """Print the result: `value` as JSON, or `text`."""
        self.progress_done()
        echo(json.dumps(value, ensure_ascii=False, default=str) if self.as_json else text)

    def configuration(self, value: object, text: str) -> None:
        """Print a `cluster.toml` as the result. With a secret in it, a file that takes it becomes private first."""
        if _SECRET.search(text):
            self.make_private()
        self.result(value, text)

    def make_private(self) -> None:
        """If stdout is a file, let only its owner use it. The shell has created that file with the usual umask."""
        try:
            descriptor = sys.stdout.fileno()
            mode = os.fstat(descriptor).st_mode
        except AttributeError, OSError, ValueError:  # stdout is closed, or is not a file of the system
            return
        if stat.S_ISREG(mode) and mode & (stat.S_IRWXG | stat.S_IRWXO) and hasattr(os, "fchmod"):
            try:
                os.fchmod(descriptor, mode & stat.S_IRWXU)
            except OSError as error:
                self.warn(f"the output is confidential, and its file stays open to others ({error.strerror}): chmod it")

    def warn(self, text: str) -> None:
        """Print a warning on one line."""
        self.progress_done()
        echo(f"epaxos: {text}", err=True)

    def clear(self) -> None:
        """Clear the screen, if results go to a terminal as text."""
        if not self.as_json:
            click.clear()

    def progress(self, text: str) -> None:
        """Show a line that the next one overwrites, if stderr is a terminal. The first `N of M` becomes a bar."""
        if not (self.progress_shown and text):
            self.progress_done()
            return
        if self._line is None:
            from epaxos.runtime.terminal.progress import ProgressLine

            self._line = ProgressLine()
            if context := click.get_current_context(silent=True):
                context.call_on_close(self.progress_done)  # before an error is printed
        if line := self._line.draw(escaped(text)):
            _print(_ERASE + line, err=True)

    @contextmanager
    def until_interrupted(self) -> Iterator[None]:
        """Let an interrupt only end the block, so that the results so far are shown."""
        try:
            yield
        except KeyboardInterrupt:
            self.warn("interrupted: these are the results so far")
            self.exit_done = EXIT_INTERRUPTED

    def progress_done(self) -> None:
        """End the progress line."""
        if self._line is not None:
            self._line = None
            _print(_ERASE, err=True)


class Commands(click.Group):
    """A group whose help gives each command its whole first sentence, where click would cut it off with dots.

    `sections` maps each heading of the help to the names of its commands, with spaces between them. A command in no
    section works, and the reference describes it, but the help leaves it out. Without sections, the help lists all.
    """

    def __init__(self, *args: Any, sections: Mapping[str, str] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._sections = sections

    def sections(self) -> Mapping[str, Sequence[str]]:
        """Return the names of the commands under each heading."""
        if self._sections is None:
            return {"Commands": sorted(name for name, command in self.commands.items() if not command.hidden)}
        return {heading: names.split() for heading, names in self._sections.items()}

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands in one column, and let long summaries wrap."""
        sections = self.sections()
        column = max(len(name) for names in sections.values() for name in names)
        for heading, names in sections.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [(name.ljust(column), self.commands[name].get_short_help_str(sys.maxsize)) for name in names]
                )


def exit_code(error: BaseException) -> int:
    """Return the exit code for an error."""
    if isinstance(error, AddressUnavailable):
        return EXIT_FAILED
    if isinstance(error, (click.UsageError, ConfigError)):
        return EXIT_USAGE
    if isinstance(error, (click.Abort, KeyboardInterrupt)):
        return EXIT_INTERRUPTED
    return EXIT_UNKNOWN if isinstance(error, (Unknown, OutputFailed)) else EXIT_FAILED


def foreseen(error: BaseException) -> BaseException | None:
    """Return the error to report in one line, from a group if all of it is expected. None for an unexpected error."""
    found = list(leaves(error))
    kinds = (EpaxosError, click.ClickException, click.Abort, KeyboardInterrupt, OSError)
    if not all(isinstance(leaf, kinds) for leaf in found):
        return None
    return max(found, key=exit_code)


def leaves(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors in nested exception groups."""
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from leaves(each)
    else:
        yield error


def report(error: BaseException, as_json: bool) -> None:
    """Print an error for people, and for a program that reads JSON."""
    if isinstance(error, click.ClickException):
        error.show(shown := io.StringIO())
        echo(redacted(shown.getvalue()).removesuffix("\n"), err=True)
        text = redacted(error.format_message())
    elif isinstance(error, (click.Abort, KeyboardInterrupt)):
        return
    elif isinstance(error, OutputFailed) and isinstance(error.__cause__, BrokenPipeError):
        return  # as in `epaxos watch | head`: the reader has all that it wanted
    else:
        text = redacted(str(error)) or type(error).__name__
        echo(f"epaxos: {text}", err=True)
    if as_json:
        echo(json.dumps({"error": text, "kind": type(error).__name__, "exit": exit_code(error)}))


def run_line(command: click.Command, name: str, arguments: Sequence[str] | None = None) -> int:
    """Run a command line, by default that of this process, and return the exit code. Expected errors are printed on one
    line."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    try:
        with _plain_warnings():
            result = command.main(args=given, prog_name=name, standalone_mode=False)
    except BaseException as error:
        known = foreseen(error)
        if known is None:
            raise
        with suppress(OutputFailed):  # the exit code is then the only report
            report(known, "--json" in given)
        return exit_code(known)
    return result if isinstance(result, int) else EXIT_DONE


@contextmanager
def _plain_warnings() -> Iterator[None]:
    """Print a ConfigWarning on one line, like errors, without its place in the source."""
    python = warnings.formatwarning

    def format_(message: Warning | str, category: type[Warning], *place: Any, **more: Any) -> str:
        if category is ConfigWarning:
            return escaped(f"epaxos: {message}\n")
        return python(message, category, *place, **more)

    warnings.formatwarning = format_
    try:
        yield
    finally:
        warnings.formatwarning = python
