"""The two log formats that nodes and workers share: text for people, and JSON lines for collectors."""

from __future__ import annotations

import io
import json
import logging
import sys
import textwrap
from collections.abc import Callable, Sequence
from typing import Final, TextIO, cast

import structlog
from structlog.typing import EventDict, Processor, WrappedLogger

LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
FORMATS: Final = ("text", "json")
_EVENT_WIDTH: Final = 28

JsonWriter = Callable[[EventDict], str]


def write_json(event: EventDict) -> str:
    """Return an event as one line of ASCII. A value that JSON lacks is written as its `repr`, so that logging never fails."""
    return json.dumps(event, default=repr)


def configure_structlog(
    level: int, format: str, stream: TextIO, *, adding: Sequence[Processor] = (), to_json: JsonWriter = write_json
) -> None:
    """Make structlog write events of at least `level` to `stream`. `adding` may add fields."""
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *adding,
            *_rendering(format, stream, to_json),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.WriteLoggerFactory(file=stream),
        cache_logger_on_first_use=False,
    )


def formatter(format: str, stream: TextIO, *, adding: Sequence[Processor] = (), to_json: JsonWriter = write_json) -> logging.Formatter:
    """Return a formatter that makes records of standard `logging` look like structlog's events. `adding` may add fields."""
    return structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=[
            structlog.processors.add_log_level,
            structlog.stdlib.add_logger_name,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *adding,
        ],
        processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *_rendering(format, stream, to_json)],
    )


def lasting(stream: TextIO) -> TextIO:
    """Wrap `stream` so that it never fails: a closed terminal, a dead collector or a full disk costs log lines, not the process."""
    return cast("TextIO", _Lasting(stream))


class _Lasting(io.TextIOBase):
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        try:  # noqa: SIM105  # At exit, Python may clear this module's globals before the last write or flush.
            self._stream.write(text)
        except (OSError, ValueError):
            pass
        return len(text)

    def flush(self) -> None:
        try:  # noqa: SIM105
            self._stream.flush()
        except (OSError, ValueError):
            pass

    def isatty(self) -> bool:
        return self._stream.isatty()


def _rendering(format: str, stream: TextIO, to_json: JsonWriter) -> list[Processor]:
    def render_json(_logger: WrappedLogger, _method: str, event: EventDict) -> str:
        return to_json(event)

    colors = sys.platform != "win32" and stream.isatty()  # On Windows, structlog needs colorama for them.
    # Plain tracebacks: structlog's default prints local variables, and with them payloads, into the log.
    return [structlog.processors.format_exc_info, render_json if format == "json" else _TextRenderer(colors=colors)]


class _TextRenderer:
    """Renders one line for each event, with any traceback indented below it.

    Messages and exceptions may quote a payload. Escaping and indentation keep such text from forging a line or controlling a terminal.
    """

    def __init__(self, *, colors: bool) -> None:
        self._render_line = structlog.dev.ConsoleRenderer(_EVENT_WIDTH, colors=colors)

    def __call__(self, logger: WrappedLogger, method: str, event: EventDict) -> str:
        blocks = [str(block) for name in ("stack", "stack_info", "exception") if (block := event.pop(name, None))]
        fields = {_escape(str(name)): _printable(value) for name, value in event.items()}
        for name in ("event", "logger"):
            if name in event:
                fields[name] = _escape(str(event[name]))
        below = "".join(f"\n{_escape(line)}" for block in blocks for line in block.rstrip().split("\n"))
        return self._render_line(logger, method, fields) + textwrap.indent(below, "  ")


class _Verbatim:
    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


def _printable(value: object) -> object:
    if isinstance(value, int | float) or (isinstance(value, str) and value.isprintable()):
        return value
    return _Verbatim(_escape(repr(value)))


def _escape(text: str) -> str:
    return text if text.isprintable() else "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in text)
