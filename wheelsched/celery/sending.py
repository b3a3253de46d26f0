"""Tells the transport that a task is being sent, and since when.

kombu connects and publishes in separate calls, and repeats both. A task's deadline spans them all, whereas a health check that only
connects must fail at once.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import wraps
from typing import Any, TypeVar

T = TypeVar("T")

# When the sending began, the Celery application, and the options of the call.
_current: ContextVar[tuple[float, Any, Mapping[str, Any]] | None] = ContextVar("wheelsched_sending", default=None)


def with_deadline(send: Callable[..., T]) -> Callable[..., T]:
    """Wrap `Celery.send_task`, or another function whose first argument is the application."""

    @wraps(send)
    def send_with_deadline(self: Any, *args: Any, **options: Any) -> T:
        token = _current.set((time.monotonic(), self, options))
        try:
            return send(self, *args, **options)
        finally:
            _current.reset(token)

    return send_with_deadline


def retried_since_s() -> float | None:
    """Return when the sending of the current task began, or None if there is none or its caller has turned retries off."""
    if (current := _current.get()) is None:
        return None
    began_s, app, options = current
    retry = options.get("retry")
    return began_s if (app.conf.task_publish_retry if retry is None else retry) else None
