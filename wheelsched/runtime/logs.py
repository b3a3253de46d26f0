"""Sets up a node's logging. Each record is an event name with fields, written to stderr as text or as a line of JSON."""

from __future__ import annotations

import json
import logging
import os
import sys
from importlib.util import find_spec
from typing import Final, TextIO

from structlog.typing import EventDict, Processor

from wheelsched.logformat import LEVELS, configure_structlog, formatter, lasting

_HAS_ORJSON: Final = find_spec("orjson") is not None  # The package does not install it on Python 3.15.
if _HAS_ORJSON:
    import orjson

# On a machine with several node processes, this names the process in each of its log lines, and in those of its callback executors.
PROCESS_VARIABLE: Final = "WHEELSCHED_LOG_PROCESS"
# orjson would write every field of a dataclass, including a secret that its `repr` hides.
_ONLY_PLAIN_VALUES: Final = orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_PASSTHROUGH_DATETIME if _HAS_ORJSON else 0


def setup_logs(*, level: str = "info", format: str = "text", stream: TextIO | None = None) -> None:
    """Configure structlog, and the standard library's logging, which aiohttp and asyncio use.

    Call this at start-up, and again if `settings.logging` changes; `level` and `format` come from there. Any module can then log with
    `structlog.get_logger().info("event_name", field=...)`.
    """
    stream = lasting(stream or sys.stderr)
    name = os.environ.get(PROCESS_VARIABLE)
    adding: list[Processor] = [lambda _logger, _method, event: {**event, "process": name}] if name else []
    configure_structlog(LEVELS[level], format, stream, adding=adding, to_json=write_json_line)
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter(format, stream, adding=adding, to_json=write_json_line))
    # Third-party libraries log only warnings and errors, unless the level is debug.
    logging.basicConfig(level=logging.DEBUG if level == "debug" else max(LEVELS[level], logging.WARNING), handlers=[handler], force=True)


def write_json_line(event: EventDict) -> str:
    """Return an event as one line of printable ASCII, so that user text cannot forge a line or control a terminal.

    orjson writes the usual event. The standard library takes the rest, escaping characters and writing unknown types as their `repr`.
    """
    if _HAS_ORJSON:
        try:
            line = orjson.dumps(event, option=_ONLY_PLAIN_VALUES)
            if line.isascii() and b"\x7f" not in line:
                return line.decode()
        except orjson.JSONEncodeError:
            pass
    return json.dumps(event, default=repr, separators=(",", ":"))
