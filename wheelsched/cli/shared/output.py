"""What commands print: a table or lines for people, one JSON document for programs.

Payloads, errors, keys and notes are written by users, and must not control the terminal or reorder a line. So everything that is printed
here has its unprintable characters escaped, which include the control and bidirectional formatting characters.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from decimal import Decimal
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, ClassVar, Final

import click
from rich.cells import cell_len, set_cell_size

from wheelsched.core import exact_json
from wheelsched.core.error_line import error_line

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress

_HAS_ORJSON: Final = find_spec("orjson") is not None  # The package does not install it on Python 3.15.
if _HAS_ORJSON:
    import orjson

# The line width when the output is not a terminal.
_WIDTH_PIPED: Final = 240
_GAP: Final = "  "
_CUT_MIN: Final = 12
_NOT_PLAIN_ASCII: Final = re.compile(r"[^\n -~]+")
# Matches a very large or very small float in indented JSON. orjson and the standard library may spell it differently.
_EXTREME_FLOAT: Final = re.compile(r"(?:e[-+]?|\.0000)\d+,?$", re.MULTILINE)

_COLOURS: Final = {
    "SCHEDULED": "cyan",
    "QUEUED": "blue",
    "RUNNING": "yellow",
    "RETRYING": "magenta",
    "CANCEL_REQUESTED": "yellow",
    "SUCCEEDED": "green",
    "DEAD": "red",
}
_STYLES: Final[dict[str, dict[str, Any]]] = {
    **{status: {"fg": colour} for status, colour in _COLOURS.items()},
    "CANCELLED": {"dim": True},
    "SKIPPED": {"dim": True},
}


def console(*, stderr: bool = False) -> Console:
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    return Console(file=stream, width=None if stream.isatty() else _WIDTH_PIPED, highlight=False, soft_wrap=False)


@dataclass(slots=True)
class Output:
    """A command's stdout. With `as_json`, only JSON documents are printed.

    Printing never fails a command. Text that cannot be encoded is escaped (`main` sets that up), and a closed pipe (`| head`) or a full
    disk stops the output but not the command's work.

    `is_read` becomes False once writing has failed. `is_complete` becomes False if the cause was anything but a closed pipe.
    """

    as_json: bool
    is_read: bool = True
    is_complete: ClassVar[bool] = True

    def document(self, value: Any) -> None:
        """Print a JSON value in full: compact with `--json`, and otherwise indented."""
        text = _NOT_PLAIN_ASCII.sub(lambda run: _printable_json(run[0]), exact_json.write(value) if self.as_json else indented_json(value))
        try:
            text.encode(sys.stdout.encoding or "utf-8")
        except UnicodeEncodeError:  # a terminal without UTF-8
            text = exact_json.write(value, indent=None if self.as_json else 2, ascii_only=True)
        self._print(text)

    def say(self, *lines: str, mark: str = "") -> None:
        """Print lines for people. They are omitted with `--json`. `mark` comes first and is not escaped, so it may have colours."""
        if not self.as_json:
            self._print(mark + "\n".join(map(printable, lines)))

    def result(self, document: Any, *lines: str) -> None:
        """Print a command's result: the document with `--json`, and otherwise the lines, if there are any."""
        if self.as_json:
            self.document(document)
        elif lines:
            self.say(*lines)

    def listing(
        self,
        key: str,
        items: Sequence[Any],
        columns: Sequence[str],
        rows: Iterable[Sequence[object]],
        *,
        limit: int | None = None,
        which: str = "first",
    ) -> None:
        """Print `{key: items}` with `--json`, and otherwise a table of the rows, with a hint if `limit` may have cut the list short."""
        self.result({key: items})
        self.table(columns, rows)
        if len(items) == limit:
            self.say(f"showing the {which} {limit}; raise --limit for more")

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[object]], *, title: str | None = None) -> None:
        if not self.as_json:
            width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
            self._print("\n".join([*([printable(title)] if title else ()), *table_lines(columns, rows, width=width)]))

    def _print(self, text: str) -> None:
        try:
            click.echo(text)
        except OSError as error:
            self.is_read = False
            if not isinstance(error, BrokenPipeError):
                Output.is_complete = False
                click.echo(f"error: cannot write the output ({error.strerror}); continuing without it", err=True)
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())

    def progress(self) -> AbstractContextManager[Progress | None]:
        """Return a context that shows a progress bar on stderr. It yields None with `--json` or if stderr is not a terminal."""
        if self.as_json or not sys.stderr.isatty():
            return nullcontext(None)
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn

        return Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("left:"),
            TimeRemainingColumn(),
            console=console(stderr=True),
            transient=True,
        )


def print_notice(text: str) -> None:
    """Print a warning or a remark on stderr, where it does not disturb a script that reads stdout."""
    click.echo(printable(text), err=True)


def advancer(bar: Progress | None, what: str, total: int | None) -> Callable[[int], None]:
    """Add a line to a progress bar, if there is one. Return a function that advances it."""
    if bar is None:
        return lambda _: None
    task = bar.add_task(what, total=total)
    return lambda count: bar.advance(task, count)


def indented_json(value: Any) -> str:
    """Return the same text as `exact_json.write(value, indent=2)`, using orjson, which is much faster, whenever it can produce that text.

    `--json` does not use orjson, because orjson cannot write the spaces after `:` and `,` that scripts may match.
    """
    if not _HAS_ORJSON:
        return exact_json.write(value, indent=2)
    try:
        text = orjson.dumps(value, default=_exact_number, option=orjson.OPT_INDENT_2).decode()
    except orjson.JSONEncodeError:  # an integer beyond 64 bits, a lone surrogate or very deep nesting
        return exact_json.write(value, indent=2)
    return exact_json.write(value, indent=2) if _EXTREME_FLOAT.search(text) else text


def _exact_number(number: object) -> orjson.Fragment:
    if not isinstance(number, Decimal):
        raise TypeError(f"{number!r} is not valid JSON")
    return orjson.Fragment(str(number))


def table_lines(columns: Sequence[str], rows: Iterable[Sequence[object]], *, width: int | None = None) -> Iterator[str]:
    """Yield the lines of a table.

    A column whose name begins with `>` is right-aligned. One that begins with `~` is truncated if the lines would exceed `width`. Other
    columns are never truncated, because half an id is useless.
    """
    cells = [[printable(column.lstrip(">~")) for column in columns], *([printable(value) for value in row] for row in rows)]
    widths = [max(map(cell_len, column)) for column in zip(*cells, strict=True)]
    over = 0 if width is None else sum(widths) + len(_GAP) * (len(widths) - 1) - width
    for index, column in enumerate(columns):
        if column.startswith("~") and over > 0:
            widths[index], over = max(_CUT_MIN, widths[index] - over), over - widths[index]
    for number, row in enumerate(cells):
        parts = []
        for column, text, room in zip(columns, row, widths, strict=True):
            shown = text if cell_len(text) <= room else f"{set_cell_size(text, room - 1)}…"
            blank = " " * (room - cell_len(shown))
            style = {"bold": True} if number == 0 else _STYLES.get(text)
            styled = click.style(shown, **style) if style else shown
            parts.append(blank + styled if column.startswith(">") else styled + blank)
        yield _GAP.join(parts).rstrip()


def format_size(count: float) -> str:
    for unit in ("bytes", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:,.0f} {unit}" if unit == "bytes" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:,.1f} TiB"


def short(value: object, length: int = 60) -> str | None:
    """Format user data, such as an error, for a table cell: truncated, and as JSON unless it is a string."""
    if value is None:
        return None
    text = value if isinstance(value, str) else exact_json.write(value)
    return text if len(text) <= length else f"{text[: length - 1]}…"


def short_error(error: object, length: int = 60) -> str | None:
    """Format a job's error for a table cell, as `type: message` if it has those fields."""
    return None if error is None else short(error_line(exact_json.encode(error)), length)


def printable(value: object) -> str:
    """Return a value as a string, with control and other unprintable characters escaped."""
    text = "-" if value is None else str(value)
    return text if text.isprintable() else "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in text)


def printable_lines(text: str) -> str:
    """Return a text with its unprintable characters escaped, except for line feeds."""
    return "\n".join(map(printable, text.split("\n")))


def _printable_json(text: str) -> str:
    """Escape the unprintable characters in a part of a JSON string, in a way that does not change the string's value."""
    return text if text.isprintable() else "".join(one if one.isprintable() else json.dumps(one)[1:-1] for one in text)
