"""A job's own retention deletes its data on time, whatever key it has, and that key still has its effect."""

import json
from contextlib import suppress

import pytest

from tests.harness.checks import all_rows, check_rows
from tests.harness.node import open_test_node
from wheelsched.api.routes import ROUTES
from wheelsched.core.errors import IdempotencyKeyReused, JobFinished, NotFound, WheelschedError, from_problem
from wheelsched.model import keys

MINUTE_S, HOUR_S, DAY_S = 60, 3_600, 86_400
MARKER = "marker-of-the-payload"
JOB = {"payload": MARKER, "retention_s": HOUR_S, "idempotency_key": "welcome"}


@pytest.fixture
async def node():
    async with open_test_node(settings={"cluster": {"group_count": 2}}) as node:
        yield node
        check_rows(node.store, node.node.group_count)


async def finish(node, queue="q"):
    for claimed in await node.client.claim(queue, jobs_max=10):
        await node.client.complete(claimed.lease_token, result=claimed.payload)


async def single(client):
    return await client.jobs.create("q", **JOB)


async def batch(client):
    (result,) = json.loads(await client.request("POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", **JOB}]}))["results"]
    if result["status"] == 409:
        raise from_problem(result["problem"])
    return await client.jobs.get(result["job"]["job_id"])


async def with_job_key(client):
    return await client.jobs.create("q", **JOB, job_key="ada", on_conflict="replace")


async def kept(client):
    with suppress(JobFinished):
        await client.jobs.create("q", **JOB | {"idempotency_key": "first"}, job_key="ada")
    return await client.jobs.create("q", **JOB, job_key="ada", on_conflict="keep")


async def flow(client):
    return await client.jobs.create("flows", **JOB, tasks={"q": {}})


async def manual_run(client):
    await client.schedules.put("tick", "q", cron="0 0 29 2 *", retention_s=HOUR_S)
    return await client.schedules.run("tick", payload=MARKER, idempotency_key="welcome")


async def paths_with_marker(node, job):
    """Return the paths whose response has the marker, of all that a GET can reach for this job, its queue and its schedule."""
    paths = [f"/v1/jobs?queue={queue}&status=SUCCEEDED" for queue in ("q", "flows")]
    for route in (route for route in ROUTES if route.method == "GET" and route.path.startswith("/v1/")):
        names = {"job_id": job.job_id, "queue": "q", "name": "tick" if "schedules" in route.path else "q"}
        if all(part[1:].partition("}")[0] in names for part in route.path.split("/") if part.startswith("{")):
            paths.append(route.path.format_map(names))
    found = []
    for path in paths:
        try:
            response = str(await node.client.request("GET", path))
        except WheelschedError as error:
            response = str(error)
        found += [path] * (MARKER in response)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("create", [single, batch, with_job_key, kept, flow, manual_run])
async def test_the_payload_is_gone_after_its_retention_and_the_key_makes_no_second_job(node, create):
    job = await create(node.client)
    await finish(node)
    assert f"/v1/jobs/{job.job_id}" in await paths_with_marker(node, job)
    await node.advance(s=2 * HOUR_S)
    assert await paths_with_marker(node, job) == []
    assert not [key for rows in all_rows(node.store).values() for key, row in rows.items() if MARKER.encode() in row]
    check_rows(node.store, node.node.group_count)
    for wait_s in (0, 22 * HOUR_S - MINUTE_S):
        await node.advance(s=wait_s)
        with pytest.raises(JobFinished) as rejected:
            await create(node.client)
        assert rejected.value.expired and MARKER not in str(rejected.value) and not await node.client.claim("q")
    await node.advance(s=2 * MINUTE_S)
    await create(node.client)
    assert len(await node.client.claim("q")) == 1


@pytest.mark.parametrize("create", [single, batch, with_job_key, kept, flow, manual_run])
async def test_a_discarded_job_is_not_reported_as_expired(node, create):
    job = await create(node.client)
    await finish(node)
    await node.client.jobs.discard(job.job_id, finished=True)
    with pytest.raises(JobFinished) as rejected:
        await create(node.client)
    assert not rejected.value.expired


@pytest.mark.parametrize("options", [{}, {"job_key": "ada", "on_conflict": "replace"}, {"tasks": {"q": {}}}])
async def test_a_clients_own_retry_succeeds_although_its_job_has_expired(node, options):
    request = {"payload": MARKER, "retention_s": 0, "idempotency_key": "wheelsched-retry:1", **options}
    first = await node.client.jobs.create("q", **request)
    await finish(node)
    await node.advance(s=5 * MINUTE_S)
    again = await node.client.jobs.create("q", **request)
    assert (again.job_id, again.status, again.payload) == (first.job_id, "QUEUED", MARKER)
    assert not await node.client.claim("q")
    with pytest.raises(NotFound):
        await node.client.jobs.get(first.job_id)


async def test_the_key_of_an_expired_job_still_rejects_another_body(node):
    await single(node.client)
    await finish(node)
    await node.advance(s=2 * HOUR_S)
    with pytest.raises(IdempotencyKeyReused):
        await node.client.jobs.create("q", **JOB | {"payload": "other"})


async def test_a_start_counts_for_its_keys_rate_after_its_job_has_expired(node):
    await node.client.queues.set("q", rate_per_key_per_s=1 / HOUR_S)
    first = await node.client.jobs.create("q", job_key="ada", retention_s=0)
    await finish(node)
    await node.advance(s=HOUR_S - 1)
    with pytest.raises(NotFound):
        await node.client.jobs.get(first.job_id)
    await node.client.jobs.create("q", job_key="ada", retention_s=0)
    assert not await node.client.claim("q")
    await node.advance(s=1)
    await finish(node)
    await node.advance(s=HOUR_S + MINUTE_S)
    assert not all_rows(node.store)[keys.SCHEDULES] and not all_rows(node.store)[keys.STATE]
