"""Sets up a node's logging. Each record is an event name with fields, written to stderr as text or as a line of JSON."""

from __future__ import annotations

import logging
import os
import sys
from typing import Final, TextIO

from structlog.typing import Processor

from wheelsched.logformat import LEVELS, configure_structlog, formatter, lasting

# On a machine with several node processes, this names the process in each of its log lines, and in those of its callback executors.
PROCESS_VARIABLE: Final = "WHEELSCHED_LOG_PROCESS"


def setup_logs(*, level: str = "info", format: str = "text", stream: TextIO | None = None) -> None:
    """Configure structlog, and the standard library's logging, which aiohttp and asyncio use.

    Call this at start-up, and again if `settings.logging` changes; `level` and `format` come from there. Any module can then log with
    `structlog.get_logger().info("event_name", field=...)`.
    """
    stream = lasting(stream or sys.stderr)
    name = os.environ.get(PROCESS_VARIABLE)
    adding: list[Processor] = [lambda _logger, _method, event: {**event, "process": name}] if name else []
    configure_structlog(LEVELS[level], format, stream, adding=adding)
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter(format, stream, adding=adding))
    # Third-party libraries log only warnings and errors, unless the level is debug.
    logging.basicConfig(level=logging.DEBUG if level == "debug" else max(LEVELS[level], logging.WARNING), handlers=[handler], force=True)
