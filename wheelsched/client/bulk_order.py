"""Sorts job ids that take several requests, because a node can keep an ordered key's order only within one."""

from __future__ import annotations

from collections.abc import Sequence

from wheelsched.client.calls import Calls
from wheelsched.client.encoding import encode_object
from wheelsched.client.insight import BulkResult
from wheelsched.core.limits import BATCH_ITEMS_MAX
from wheelsched.core.partial_sort import partially_sorted


async def in_key_order(calls: Calls, verb: str, job_ids: Sequence[str]) -> list[str]:
    """Return the ids in an order in which the action `verb` reorders no ordered key. All other jobs keep their positions."""
    sort_keys: dict[str, str] = {}
    if verb in ("run", "redrive"):
        for start in range(0, len(job_ids), BATCH_ITEMS_MAX):
            body = encode_object({"job_ids": job_ids[start : start + BATCH_ITEMS_MAX], "dry_run": True})
            sort_keys |= (await calls.ask("POST", f"/v1/jobs:{verb}", BulkResult, body=body, timeout_s=calls.long_s)).sort_keys
    return partially_sorted(job_ids, sort_keys)
