"""Work that a restore repeats reaches its handlers with the same idempotency keys, although it runs later and in another order."""

import json

import pytest

from tests.harness.node import START_MS, open_test_node
from tests.support.backups import back_up, restored_node
from wheelsched.core.instants import format_instant

pytestmark = pytest.mark.blocking_allowed

SETTINGS = {"cluster": {"group_count": 1}}
RUN_AT = format_instant(START_MS + 5_000)
TASKS = {
    name: {"queue": "q", "payload": name, "after": after}
    for name, after in {"reserve": [], "check": [], "charge": ["reserve"], "refund": ["check"]}.items()
}


async def post(node, path, body=None):
    return json.loads(await node.client.request("POST", path, json.dumps(body or {}).encode()))


async def create(node, name, **fields):
    response = await post(node, "/v1/jobs:batch", {"jobs": [{"queue": "q", "payload": name, "idempotency_key": name, **fields}]})
    return response["results"][0]["job"]["job_id"]


async def work(node, *, reverse):
    """Run jobs for some minutes, and return the payload and key that each handler saw."""
    seen = set()
    for _ in range(12):
        await node.advance(s=20)
        for job in sorted((await post(node, "/v1/queues/q:claim", {"max": 20}))["jobs"], key=lambda job: job["payload"], reverse=reverse):
            seen.add((job["payload"], job["idempotency_key"]))
            await post(node, f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})
    return seen


async def nothing(_node, _job_id=None):
    pass


async def run_now(node, job_id):
    await post(node, f"/v1/jobs/{job_id}:run")


async def fan_out(node, parent):
    parent = parent or await create(node, "parent", wait_for_children=True, run_at=RUN_AT)
    await create(node, "child", parent=parent)
    await create(node, "flow", parent=parent, tasks=TASKS)
    await post(node, f"/v1/jobs/{parent}:close")


async def schedule(node, **fields):
    body = {"every_s": 60, "end_at": format_instant(START_MS + 150_000), "missed_runs": {"policy": "run_all"}, "overlap": "allow"}
    await node.client.request(
        "PUT", "/v1/schedules/s", json.dumps({**body, "job_template": {"queue": "q", "payload": "run", **fields}}).encode()
    )


# What happens before the backup, what happens both after it and after the restore, and how many jobs run.
CASES = {
    "a flow with two branches": (lambda node: create(node, "flow", tasks=TASKS), nothing, 4),
    "a job that is run early": (lambda node: create(node, "job", delay_s=86_400), run_now, 1),
    "a flow that is run early": (lambda node: create(node, "flow", delay_s=86_400, tasks=TASKS), run_now, 4),
    "a parent and its lost children": (lambda node: create(node, "parent", wait_for_children=True), fan_out, 6),
    "a lost fan-out with run_at": (nothing, fan_out, 6),
    "a lost job with run_at": (nothing, lambda node, _: create(node, "job", run_at=RUN_AT), 1),
    "a lost flow with run_at": (nothing, lambda node, _: create(node, "flow", run_at=RUN_AT, tasks=TASKS), 4),
    "occurrences that are caught up": (schedule, nothing, 2),
    "flows that are caught up": (lambda node: schedule(node, tasks=TASKS), nothing, 8),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
async def test_a_handler_sees_the_same_key_after_a_restore(tmp_path, case):
    before, after, count = CASES[case]
    async with open_test_node(settings=SETTINGS) as node:
        job_id = await before(node)
        await back_up(node, tmp_path / "backup")
        await node.advance(s=1)
        await after(node, job_id)
        first = await work(node, reverse=False)
    async with restored_node(tmp_path / "backup", now_ms=START_MS + 500_000, settings=SETTINGS) as node:
        await after(node, job_id)
        assert await work(node, reverse=True) == first
    assert len({key for _, key in first}) == count
