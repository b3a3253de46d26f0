"""What commands print: a table or lines for people, one JSON document for programs."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final

import click
from rich.cells import cell_len, set_cell_size

from wheelsched.core import exact

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress

# Where there is no terminal with an edge.
_WIDTH_PIPED: Final = 240
_GAP: Final = "  "
_CUT_MIN: Final = 12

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
    """`as_json`: documents on stdout, no words. `is_read`: somebody still reads them, as far as is known.

    Printing never ends a command: what cannot be written is escaped (`main` sees to it for words), and a reader that goes away
    (`| head`) or a full disk stops the words, not what the command does. `is_complete`: no word was lost that somebody waits for.
    """

    as_json: bool
    is_read: bool = True
    is_complete: ClassVar[bool] = True

    def document(self, value: Any) -> None:
        """A JSON answer, shown whole in both forms."""
        indent = None if self.as_json else 2
        text = exact.write(value, indent=indent)
        try:
            text.encode(sys.stdout.encoding or "utf-8")
        except UnicodeEncodeError:  # half an emoji, which JSON may hold and UTF-8 may not; or a terminal that has no UTF-8
            text = exact.write(value, indent=indent, ascii_only=True)
        self._print(text)

    def say(self, text: str) -> None:
        """A sentence for people; nothing for programs."""
        if not self.as_json:
            self._print(text)

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[object]], *, title: str | None = None) -> None:
        if not self.as_json:
            width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
            self._print("\n".join([*([title] if title else ()), *table_lines(columns, rows, width=width)]))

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
        """A progress bar on stderr while something long runs, where somebody watches."""
        if self.as_json or not sys.stderr.isatty():
            return nullcontext(None)
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

        return Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            console=console(stderr=True),
            transient=True,
        )


def table_lines(columns: Sequence[str], rows: Iterable[Sequence[object]], *, width: int | None = None) -> Iterator[str]:
    """A table, line by line. A column whose name begins with `>` is set to the right; one that begins with `~` is cut where the lines
    would be longer than `width`. The others never are: half an id is of no use to anybody."""
    cells = [[column.lstrip(">~") for column in columns], *([printable(value) for value in row] for row in rows)]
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


def short(value: object, length: int = 60) -> str | None:
    """What somebody else wrote, an error for example, for a cell: cut, and JSON where it is no text."""
    if value is None:
        return None
    text = value if isinstance(value, str) else exact.write(value)
    return text if len(text) <= length else f"{text[: length - 1]}…"


def printable(value: object) -> str:
    """Nothing that moves the cursor or is no letter."""
    text = "-" if value is None else str(value)
    return text if text.isprintable() else "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in text)
