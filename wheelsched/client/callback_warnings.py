"""Warns of HTTP callbacks that the server accepts but cannot send as they are written."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import cache
from typing import Any, Final

_log: Final = logging.getLogger("wheelsched.client")


def warn_of_unsendable(work: Mapping[str, Any]) -> None:
    """Log a warning if a job, a schedule or a flow's task has such a target. `work` has its fields, which may still be invalid."""
    if isinstance(template := work.get("job_template"), Mapping):
        warn_of_unsendable(template)
    if isinstance(tasks := work.get("tasks"), Mapping):
        for task in tasks.values():
            if isinstance(task, Mapping):
                warn_of_unsendable(task)
    if not isinstance(target := work.get("target"), Mapping):
        return
    headers = target.get("headers")
    has_secret = isinstance(headers, Mapping) and any(isinstance(value, Mapping) for value in headers.values())
    if has_secret and str(target.get("url")).lower().startswith("http://"):
        _warn_once("a secret header is sent only over https, so every attempt to call this http URL will fail; use an https URL")


@cache
def _warn_once(message: str) -> None:
    """Log a message only once in a process, because a program may create millions of such jobs."""
    _log.warning(message)
