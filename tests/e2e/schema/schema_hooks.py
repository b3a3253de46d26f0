"""Loaded by schemathesis: long polls and backfills are cut short, everything else is sent as it was made up."""

from __future__ import annotations

import gc
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData

WAIT_S_MAX = 0.05
BACKFILL_MAX = timedelta(minutes=1)

# Schemathesis keeps millions of objects, and the collector would examine them again and again.
gc.set_threshold(100_000, 50, 100)


@schemathesis.hook
def before_call(context: Any, case: schemathesis.Case, **_: Any) -> None:
    with suppress(KeyError, TypeError, ValueError):
        if WAIT_S_MAX < float(case.query["wait_s"]) <= 60:
            case.query["wait_s"] = WAIT_S_MAX
    body = case.body
    if not isinstance(body, dict):
        return
    if type(body.get("wait_s")) in (int, float) and body["wait_s"] <= 60:
        body["wait_s"] = min(body["wait_s"], WAIT_S_MAX)
    if case.path.endswith(":backfill"):
        # Made-up instants lie decades apart: a schedule of every second would have more runs than the test has time for.
        with suppress(KeyError, TypeError, ValueError, OverflowError):
            start, end = datetime.fromisoformat(body["from"]), datetime.fromisoformat(body["to"])
            if end - start > BACKFILL_MAX:
                body["to"] = (start + BACKFILL_MAX).isoformat()


def has_null_field(value: Any) -> bool:
    if isinstance(value, dict):
        return any(item is None or has_null_field(item) for item in value.values())
    return isinstance(value, list) and any(map(has_null_field, value))


@schemathesis.hook
def filter_failure(context: Any, failure: Any, case: schemathesis.Case, response: schemathesis.Response) -> bool:
    """Accept a null, which counts as omitted, and a 200 for an invalid batch if it rejects an item: items fail one by one."""
    if isinstance(failure, AcceptedNegativeData) and (case.body is None or has_null_field(case.body)):
        return False
    if not isinstance(failure, AcceptedNegativeData) or response.status_code != 200:
        return True
    return not any(result["status"] >= 400 for result in response.json().get("results", ()))
