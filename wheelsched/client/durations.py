"""Durations: every argument that is a number of seconds also accepts a `timedelta`."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, TypeAlias, overload

Seconds: TypeAlias = float | timedelta


@overload
def seconds(duration: Seconds) -> float: ...
@overload
def seconds(duration: Seconds | None) -> float | None: ...
def seconds(duration: Seconds | None) -> float | None:
    """Return a `timedelta` as seconds, and anything else unchanged."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def in_seconds(members: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of `members` in which each `timedelta` under a name that ends in `_s` is a number of seconds."""
    return {name: seconds(value) if isinstance(value, timedelta) and name.endswith("_s") else value for name, value in members.items()}
