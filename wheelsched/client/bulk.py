"""Sends the requests of a bulk action, and checks the conditions that select its jobs."""

from __future__ import annotations

import difflib
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from wheelsched.client.calls import Calls, given
from wheelsched.client.encoding import encode_object, format_instant
from wheelsched.client.insight import BulkResult
from wheelsched.client.transport import Repeat
from wheelsched.core.limits import BATCH_ITEMS_MAX
from wheelsched.core.partial_sort import in_bulk_order

# At a rate, each request takes this many seconds' worth of jobs, so that stopping leaves the rest unchanged.
_RATE_STEP_S: Final = 10
_KEY_CONDITIONS: Final = frozenset({"job_key", "job_keys"})


def check_names(method: str, options: Mapping[str, object], known: Collection[str]) -> None:
    """Raise `TypeError` for an unknown option. Ignoring a misspelt filter would select more jobs than the caller meant."""
    for name in options:
        if name not in known:
            close = difflib.get_close_matches(name, known, 1)
            remedy = f"did you mean {close[0]}?" if close else f"it has {', '.join(sorted(known))}"
            raise TypeError(f"{method} has no option {name}; {remedy}")


def check_values(method: str, conditions: Mapping[str, object]) -> None:
    """Raise `ValueError` for a condition that is None, which would otherwise be left out. The node rejects empty ones."""
    for name, value in conditions.items():
        if value is None:
            raise ValueError(f"{method} got {name}=None, which would not narrow the selection, so no job was changed; pass a value")


def filter_body(chosen: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `filter` of a request for the SDK's conditions."""
    members = dict(chosen)
    if isinstance(members.get("status"), str):
        members["status"] = [members["status"]]
    bounds = {name: format_instant(members.pop(f"{name}_at")) for name in ("from", "to") if f"{name}_at" in members}
    return members | bounds


def rate_options(verb: str, rate_per_s: float | None) -> dict[str, Any]:
    if rate_per_s is None:
        return {}
    if verb != "redrive" or rate_per_s <= 0:
        raise ValueError("rate_per_s must be above 0, and applies only to a redrive")
    limit = min(max(int(rate_per_s * _RATE_STEP_S), 1), BATCH_ITEMS_MAX)
    return {"limit": limit, "spread_s": limit / rate_per_s}


async def in_key_order(calls: Calls, verb: str, job_ids: Sequence[str]) -> list[str]:
    """Sort ids that take several requests, because a node can order the jobs of only one.

    A run or a redrive then reorders no ordered key, and a cancellation starts none of its jobs.
    """
    sort_keys: dict[str, str] = {}
    if verb != "discard":
        for some in batches(job_ids):
            sort_keys |= (await _ask(calls, verb, {"job_ids": some, "dry_run": True})).sort_keys
    return in_bulk_order(verb, job_ids, sort_keys)


def batches(job_ids: Sequence[str]) -> list[Sequence[str]]:
    return [job_ids[start : start + BATCH_ITEMS_MAX] for start in range(0, len(job_ids), BATCH_ITEMS_MAX)]


async def first_cursor(calls: Calls, verb: str, body: Mapping[str, Any]) -> str | None:
    """Return a cursor that limits an action to the jobs that it selects now, and makes its first request safe to repeat."""
    return (await _ask(calls, verb, {**body, "limit": 0})).next_cursor


async def send_pages(
    calls: Calls, verb: str, bodies: Sequence[Mapping[str, Any]], cursor: str | None, on_progress: Callable[[BulkResult], object] | None
) -> BulkResult:
    """Send each body until its last page, and return the totals. `cursor` is where a filter's action starts, if a dry run has set that."""
    total, next_s = BulkResult(), 0.0
    for body in bodies:
        # Applications cancel by key all the time, so that takes a single request, which raises `OutcomeUnknown` if its response is lost.
        if cursor is None and not body.get("dry_run") and _KEY_CONDITIONS.isdisjoint(body.get("filter", ())):
            cursor = await first_cursor(calls, verb, body)
        while True:
            if (wait_s := next_s - time.monotonic()) > 0:
                await calls.transport.pause(wait_s)
            began_s = time.monotonic()
            repeat = Repeat.ALWAYS if cursor or body.get("dry_run") else Repeat.REFUSED
            step = await _ask(calls, verb, {**body, **given(cursor=cursor)}, repeat)
            total, next_s = total + step, began_s + (body.get("spread_s", 0) if step.changed else 0)
            if on_progress is not None:
                on_progress(total)
            if (cursor := step.next_cursor) is None:
                break
    return total


async def _ask(calls: Calls, verb: str, body: Mapping[str, Any], repeat: Repeat = Repeat.ALWAYS) -> BulkResult:
    return await calls.ask("POST", f"/v1/jobs:{verb}", BulkResult, body=encode_object(body), repeat=repeat, timeout_s=calls.long_s)
