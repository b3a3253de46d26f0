"""Flow tasks with `when: "failed"`."""

from __future__ import annotations

from typing import Any

import pytest

from tests.integration.flows import test_api
from tests.integration.flows.test_api import create, end, statuses
from tests.support.scheduling import Scheduling
from wheelsched.cli.jobs.flows import _again, task_rows

pytestmark = pytest.mark.slow

api = test_api.api
TASKS = {
    "charge": {},
    "refund": {"after": ["charge"], "when": "failed"},
    "apologise": {"after": ["refund"]},
    "page": {"after": ["refund"], "when": "failed"},
    "close": {"after": ["refund"], "when": "ended"},
}


async def finish(api: Scheduling, task: str, outcome: str = "succeeded") -> Any:
    (job,) = await api.http.claim(task)
    return await end(api, job, outcome)


async def test_without_a_failure_the_branch_is_skipped_and_the_flow_succeeds(api: Scheduling) -> None:
    path = await create(api, tasks=TASKS)
    await finish(api, "charge")
    assert await statuses(api, path) == "RUNNING: SUCCEEDED SKIPPED SKIPPED SKIPPED QUEUED"
    await finish(api, "close")
    flow = await api.good("GET", path)
    assert flow["status"] == "SUCCEEDED" and "last_error" not in flow
    assert flow["tasks"]["refund"] == {"status": "SKIPPED", "after": ["charge"], "when": "failed", "queue": "refund", "job_id": None}
    for body in (None, {"tasks": ["refund"], "following": False}):
        assert await api.good("POST", f"{path}:clear", body) == flow
    assert _again(flow["tasks"], (), following=True) == []
    assert [row[-1] for row in task_rows(flow["tasks"])][1] == "charge (failed)"


@pytest.mark.parametrize("failure", ["DEAD", "CANCELLED"])
async def test_it_waits_for_all_dependencies_and_does_not_hide_the_failure(api: Scheduling, failure: str) -> None:
    path = await create(api, tasks={"a": {}, "b": {"after": ["a"]}, "c": {}, "alarm": {"after": ["b", "c"], "when": "failed"}})
    if failure == "DEAD":
        await finish(api, "a", "fatal_failure")
    else:
        await api.good("DELETE", "/v1/jobs/" + (await api.good("GET", path))["tasks"]["a"]["job_id"])
    assert await statuses(api, path) == f"RUNNING: {failure} UPSTREAM_FAILED QUEUED BLOCKED"
    await finish(api, "c")
    await finish(api, "alarm")
    assert await statuses(api, path) == f"DEAD: {failure} UPSTREAM_FAILED SUCCEEDED SUCCEEDED"


async def test_a_skipped_task_runs_if_a_rerun_fails(api: Scheduling) -> None:
    path = await create(api, tasks={name: TASKS[name] for name in ("charge", "refund", "apologise")})
    await finish(api, "charge")
    await api.good("POST", f"{path}:clear", {"tasks": ["charge"], "following": False})
    assert await statuses(api, path) == "RUNNING: QUEUED BLOCKED BLOCKED"
    await finish(api, "charge", "fatal_failure")
    assert await statuses(api, path) == "RUNNING: DEAD QUEUED BLOCKED"


async def test_a_dead_compensation_does_not_run_once_the_failure_is_repaired(api: Scheduling) -> None:
    path = await create(api, tasks={name: TASKS[name] for name in ("charge", "refund")})
    await finish(api, "charge", "fatal_failure")
    refund = await finish(api, "refund", "fatal_failure")
    await api.good("POST", f"{path}:redrive")
    await finish(api, "charge")
    assert await statuses(api, path) == "SUCCEEDED: SUCCEEDED SKIPPED"
    assert (await api.refused("POST", f"/v1/jobs/{refund['job_id']}:redrive"))[:2] == (409, "task-running")


async def test_a_task_that_could_never_run_is_rejected(api: Scheduling) -> None:
    body = {"queue": "q", "tasks": {"alarm": {"when": "failed"}}}
    assert await api.refused("POST", "/v1/jobs", body) == (400, "invalid-request", ["/tasks/alarm/when"])


async def test_a_schedule_shows_the_condition(api: Scheduling) -> None:
    made = await api.put("nightly", job_template={"queue": "q", "tasks": TASKS})
    assert made["job_template"]["tasks"]["refund"]["when"] == "failed"


@pytest.mark.parametrize("action", ["redrive the task", "clear the flow"])
@pytest.mark.parametrize("handler", ["QUEUED", "RETRYING", "DEAD"])
async def test_a_repair_withdraws_the_failure_handler(api: Scheduling, handler: str, action: str) -> None:
    path = await create(api, tasks={name: TASKS[name] for name in ("charge", "refund", "page")})
    charge = await finish(api, "charge", "fatal_failure")
    if handler != "QUEUED":
        await finish(api, "refund", "fatal_failure" if handler == "DEAD" else "retryable_failure")
    await api.good("POST", f"{path}:clear" if action == "clear the flow" else f"/v1/jobs/{charge['job_id']}:redrive")
    assert await statuses(api, path) == "RUNNING: QUEUED BLOCKED BLOCKED"
    await finish(api, "charge")
    await api.node.advance(s=600)
    assert await api.http.claim("refund") == await api.http.claim("page") == []
    assert await statuses(api, path) == "SUCCEEDED: SUCCEEDED SKIPPED SKIPPED"


async def test_a_repair_is_rejected_while_the_failure_handler_runs(api: Scheduling) -> None:
    path = await create(api, tasks={name: TASKS[name] for name in ("charge", "refund")})
    charge = await finish(api, "charge", "fatal_failure")
    (refund,) = await api.http.claim("refund")
    for url in (f"/v1/jobs/{charge['job_id']}:redrive", f"{path}:clear"):
        assert (await api.refused("POST", url))[:2] == (409, "task-running")
    await end(api, refund)
    assert await statuses(api, path) == "DEAD: DEAD SUCCEEDED"


@pytest.mark.parametrize("when", ["failed", "ended"])
async def test_a_withdrawn_task_continues_as_the_same_job_if_the_repair_fails(api: Scheduling, when: str) -> None:
    path = await create(api, tasks={"charge": {}, "after": {"after": ["charge"], "when": when}})
    charge = await finish(api, "charge", "fatal_failure")
    first = await finish(api, "after", "retryable_failure")
    await api.good("POST", f"/v1/jobs/{charge['job_id']}:redrive")
    assert await statuses(api, path) == "RUNNING: QUEUED BLOCKED"
    await finish(api, "charge", "fatal_failure")
    assert (await finish(api, "after"))["idempotency_key"] == first["idempotency_key"]
