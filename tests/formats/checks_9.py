"""Checks that what `story_9.py` has stored takes effect once its fixture has been opened. Each public function is one stage of a test."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.e2e.http_calls import wait_until
from tests.formats.story import Caller
from tests.formats.story_9 import DETAILS, FAR_S, OWNED_RESULT, STEP_RESULT, release, wait_for


def check_work_goes_on(api: Caller, held: dict[str, Any]) -> None:
    """Call this at the time of the recording."""
    _check_waits(api, held)
    _check_retry_progress(api, held)
    _check_blobs(api, held)
    _check_keys(api, held)
    _check_parents(api, held)
    _check_schedules(api)
    _check_changes_take_effect_once(api, held)
    _check_key_has_expired(api, "expired", 60)


def check_timers_fired_once(api: Caller, held: dict[str, Any]) -> None:
    """Call this two hours later."""
    (sleeper,) = api.claim("sleeper")
    assert sleeper["attempt"] == 1 and wait_for(api, sleeper, "nap", 3_000) == {"nap": None}
    for queue in ("period-snoozed", "period-restarted"):  # Their first attempts began more than a retry period ago.
        assert api.end(api.claim(queue)[0], "retryable_failure", error="try later")["status"] == "RETRYING", queue
    assert _claim_now(api, "about-to-wait") == []
    if "early_run" in held:
        assert _claim_now(api, "ran-early") == []
        (upcoming,) = api.ok("GET", "/v1/schedules/ran-early/runs")["jobs"]
        api.ok("POST", f"/v1/jobs/{upcoming['job_id']}:run")
        assert api.claim("ran-early")[0]["data_interval"]["from"] == held["early_run"]


def check_single_node_deletes(api: Caller, held: dict[str, Any], data_dir: Path) -> None:
    """Call this two hours later, on a virtual clock. A node whose real clock has leapt deletes nothing by age for as long as the leap."""
    wait_until(lambda: api.call("GET", f"/v1/jobs/{held['expiring']['expires-later']}")[0] == 404, timeout_s=90, every_s=0.2)
    _check_key_has_expired(api, "expires-later", 5_400)
    for owner, content in (("step", STEP_RESULT), ("result", OWNED_RESULT)):
        (file,) = (path for path in (data_dir / "blobs").rglob("*") if path.is_file() and content.encode() in path.read_bytes())
        api.ok("POST", f"/v1/jobs/{held['blob_owners'][owner]}:discard", {"finished": True})
        wait_until(lambda file=file: not file.exists(), timeout_s=60)


def check_purged(api: Caller, held: dict[str, Any]) -> None:
    """Call this three days later, when the keys of the expired jobs are free again."""
    for key in held["expiring"]:
        wait_until(lambda key=key: api.call("POST", "/v1/jobs", {"queue": "expiring"}, key)[0] == 201, timeout_s=90, every_s=0.2)


def _claim_now(api: Caller, queue: str) -> Any:
    return api.ok("POST", f"/v1/queues/{queue}:claim", {"max": 5})["jobs"]


def _job(api: Caller, job_id: str) -> Any:
    return api.ok("GET", f"/v1/jobs/{job_id}")


def _signal(api: Caller, job_id: str, name: str, value: Any) -> Any:
    return api.call("POST", f"/v1/jobs/{job_id}:signal", {"name": name, "value": value})[1]


def _check_waits(api: Caller, held: dict[str, Any]) -> None:
    assert _claim_now(api, "sleeper") == _claim_now(api, "waiter") == []
    assert _signal(api, held["waiter"], "reminder", True)["code"] == "wait-ended"
    assert _signal(api, held["waiter"], "approval", "yes")["is_first"]
    (waiter,) = api.claim("waiter")
    assert waiter["attempt"] == 1 and wait_for(api, waiter, "approval") == {"reminder": None, "approval": "yes"}

    assert release(api, held["about_to_wait"], delay_s=1)["next_attempt_at"] > "2027-12"
    assert _job(api, held["about_to_wait"]["job_id"])["waiting_for"] == "delivery"

    assert not _signal(api, held["signalled"], "paid", {"amount": 6})["is_first"]
    assert wait_for(api, api.claim("signalled")[0], "paid") == {"paid": {"amount": 5}}


def _check_retry_progress(api: Caller, held: dict[str, Any]) -> None:
    for attempt, status in ((3, "RETRYING"), (4, "DEAD")):
        (earner,) = api.claim("earner")
        assert (earner["attempt"], earner["max_attempts"]) == (attempt, 4)
        assert api.end(earner, "retryable_failure", error="try again", retry_after_s=0)["status"] == status
    assert {job["payload"]: job["suspect"] for job in api.claim("suspects", 2)} == {"suspect": True, "innocent": False}
    api.end(held["hurried"], "retryable_failure", error="try later", retry_after_s=FAR_S)
    assert api.claim("hurried")[0]["attempt"] == 2


def _check_blobs(api: Caller, held: dict[str, Any]) -> None:
    (job,) = api.claim("step-blob")
    assert api.ok("GET", f"/v1/attempts/{job['lease_token']}/steps?blob=1") == STEP_RESULT
    api.end(job, "succeeded")
    assert json.loads(api.ok("GET", f"/v1/jobs/{held['blob_owners']['result']}/result")) == OWNED_RESULT


def _check_keys(api: Caller, held: dict[str, Any]) -> None:
    busy, options = held["busy_key"], {"job_key": "document-1", "delay_s": FAR_S}
    api.create("busy-key", on_conflict="replace", labels={"task": "preview"}, **options)
    statuses = {task: {_job(api, job_id)["status"] for job_id in job_ids} for task, job_ids in busy.items()}
    assert statuses == {"index": {"SCHEDULED"}, "preview": {"CANCELLED"}}
    assert api.create("busy-key", on_conflict="keep", labels={"task": "index"}, **options) == busy["index"][-1]
    assert api.end(held["superseded"], "fatal_failure", error="unreadable")["status"] == "CANCELLED"


def _check_parents(api: Caller, held: dict[str, Any]) -> None:
    assert api.create("per-customer", job_key="customer-1", on_conflict="keep") == held["keyed_parent"]  # A child never conflicts.
    for job_id in (*held["keyed_children"], held["keyed_parent"]):
        (job,) = api.ok("POST", "/v1/queues/per-customer:claim", {"max": 5, "wait_s": 30})["jobs"]
        assert job["job_id"] == job_id
        api.end(job, "succeeded")

    api.ok("POST", f"/v1/jobs/{held['dead_parent']}:redrive")
    api.end(api.claim("dead-child")[0], "succeeded")
    assert api.claim("dead-parent")[0]["children"]["succeeded"] == 1

    # The parent no longer needs its child, so a plain redrive leaves that child alone too.
    api.end(api.claim("lenient-parent")[0], "fatal_failure", error="unreadable")
    api.ok("POST", f"/v1/jobs/{held['lenient_parent']}:redrive")
    assert api.claim("lenient-parent")[0]["children"]["dead"] == 1


def _check_schedules(api: Caller) -> None:
    for queue in ("detailed-first", "detailed-second"):  # The second task's job is created only now.
        (task,) = api.claim(queue)
        assert (task["payload"], task["labels"][DETAILS]) == ("by hand", "of the run")
        api.end(task, "succeeded")
    backfill = {"from": "2027-01-01T00:00:00Z", "to": "2027-01-02T00:00:00Z", "dry_run": True}
    for name, expected in (("retimed", (0, 0, 1)), ("interrupted", (0, 1, 0))):
        counts = api.ok("POST", f"/v1/schedules/{name}:backfill", backfill)
        assert (counts["created"], counts["existing"], counts.get("unknown", 0)) == expected, name


def _check_changes_take_effect_once(api: Caller, held: dict[str, Any]) -> None:
    for sent in held["changes"]:
        before = _job(api, sent["job_id"])
        api.ok(sent["method"], f"/v1/jobs/{sent['job_id']}{sent['verb']}", sent["body"].encode(), sent["key"])
        assert _job(api, sent["job_id"]) == before


def _check_key_has_expired(api: Caller, key: str, retention_s: int) -> None:
    status, problem = api.call("POST", "/v1/jobs", {"queue": "expiring", "retention_s": retention_s}, key)
    assert (status, problem.get("code"), problem.get("expired")) == (409, "job-finished", True)
