"""Logs the warnings that a node returns for a stored schedule, once for each kind in a process."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_log: Final = logging.getLogger("wheelsched.client.schedules")

KINDS_MAX: Final = 64
_KIND_WORDS: Final = 4
_VALUE: Final = re.compile(r"[0-9/]")
# This advice applies to most healthy schedules, and says nothing about when they run.
_MINUTE_0_ADVICE: Final = "most schedules run at minute 0"

_logged_kinds: dict[str, object] = {}
_reword: Final[ContextVar[Callable[[str], str]]] = ContextVar("reword_schedule_warning", default=str)
_is_suppressed: Final = ContextVar("suppress_schedule_warnings", default=False)


def kind_of(warning: str) -> str:
    """Return the part of a warning that is the same for every schedule: its last four words that contain no digit or slash.

    Nodes send only the sentence, and keep a schedule's own values out of those words. The TypeScript SDK has the same rule.
    """
    return " ".join([word for word in warning.split() if not _VALUE.search(word)][-_KIND_WORDS:])


def log_warnings(name: str, warnings: Iterable[str]) -> None:
    """Log each warning of the schedule `name` whose kind is new, because a program may store millions of similar schedules."""
    if _is_suppressed.get():
        return
    for warning in warnings:
        if warning.startswith(_MINUTE_0_ADVICE):
            continue
        claim = object()
        # `setdefault` is atomic, so only one thread gets its own claim back.
        if len(_logged_kinds) < KINDS_MAX and _logged_kinds.setdefault(kind_of(warning), claim) is claim:
            _log.warning("schedule %s: %s (not repeated for other schedules)", name, _reword.get()(warning))


@contextmanager
def rewording_warnings(reword: Callable[[str], str]) -> Iterator[None]:
    """Pass the warnings that are logged in this block through `reword`, for users who cannot follow the node's advice as it is."""
    token = _reword.set(reword)
    try:
        yield
    finally:
        _reword.reset(token)


@contextmanager
def suppressing_warnings() -> Iterator[None]:
    """Log no warnings in this block, for a caller that shows them itself."""
    token = _is_suppressed.set(True)
    try:
        yield
    finally:
        _is_suppressed.reset(token)
