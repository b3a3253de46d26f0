"""A node's logs: an event name and fields, to stderr, as text for people or JSON lines for collectors."""

from __future__ import annotations

import logging
import sys
from typing import TextIO

from wheelsched.logformat import LEVELS, configure_structlog, formatter, lasting


def setup_logs(*, level: str = "info", format: str = "text", stream: TextIO | None = None) -> None:
    """Configure structlog, and the standard library's loggers with it (aiohttp and asyncio write there). At the start, and
    again where the settings changed.

    `level` and `format` are as in `settings.logging`. Afterwards `structlog.get_logger().info("event_name", field=...)` anywhere.
    """
    stream = lasting(stream or sys.stderr)
    configure_structlog(LEVELS[level], format, stream)
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter(format, stream))
    # Other people's libraries are heard from WARNING on, unless somebody debugs.
    logging.basicConfig(level=logging.DEBUG if level == "debug" else max(LEVELS[level], logging.WARNING), handlers=[handler], force=True)
