"""The feed's events beside a job's own history."""

from __future__ import annotations

from typing import Any


def as_history(event: Any) -> dict[str, Any]:
    return {"at": event["time"]} | {name: event["data"][name] for name in ("from", "to", "attempt", "version", "actor", "detail")}


def history_of(answer: Any) -> list[Any]:
    """Of `/v1/jobs/{id}/events`, without becoming due."""
    return [row for row in answer["events"] if row["detail"] not in ("fire", "timer")]
