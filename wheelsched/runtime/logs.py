"""Sets up a node's logging. Each record is an event name with fields, written to stderr as text or as a line of JSON."""

from __future__ import annotations

import logging
import sys
from typing import TextIO

from wheelsched.logformat import LEVELS, configure_structlog, formatter, lasting


def setup_logs(*, level: str = "info", format: str = "text", stream: TextIO | None = None) -> None:
    """Configure structlog, and the standard library's logging, which aiohttp and asyncio use.

    Call this at start-up, and again if `settings.logging` changes; `level` and `format` come from there. Any module can then log with
    `structlog.get_logger().info("event_name", field=...)`.
    """
    stream = lasting(stream or sys.stderr)
    configure_structlog(LEVELS[level], format, stream)
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter(format, stream))
    # Third-party libraries log only warnings and errors, unless the level is debug.
    logging.basicConfig(level=logging.DEBUG if level == "debug" else max(LEVELS[level], logging.WARNING), handlers=[handler], force=True)
