"""`retry.delays_s`, `retry.factor` and `retry.jitter`, from the request to the time of each retry."""

import asyncio
from datetime import datetime, timedelta

import pytest

from tests.harness.checks import check_rows
from tests.harness.cluster import open_test_cluster
from tests.harness.node import open_test_node
from tests.support.retry_delays import measure_delays_s
from wheelsched.client import RetryPolicy
from wheelsched.core.errors import InvalidRequest
from wheelsched.worker import App, current_job

pytestmark = pytest.mark.slow

LISTED = {"delays_s": [5, 0.25, 7200]}
DAY_S = 86_400


@pytest.fixture
async def node():
    async with open_test_node() as node:
        yield node
        check_rows(node.store, node.node.group_count)


@pytest.mark.parametrize(
    ("retry", "delays_s"),
    [
        ({"delays_s": [0, 366 * DAY_S, 1]}, [0, 366 * DAY_S, 1]),
        ({"delays_s": list(range(99))}, list(range(99))),
        ({"delays_s": [1, 2], "max_attempts": 5}, [1, 2, 2, 2]),
        ({"delays_s": [1, 2], "max_attempts": 2}, [1]),
        ({"delays_s": [10, 40], "for_s": 60}, [10, 40, 40]),
        ({"jitter": False}, [10, 20, 40, 80, 160]),
        ({"jitter": False, "initial_backoff_s": 60, "factor": 3}, [60, 180, 540, 1620, 4860]),
        ({"jitter": False, "initial_backoff_s": 8, "factor": 1.5, "max_backoff_s": 30}, [8, 12, 18, 27, 30]),
        ({"jitter": False, "factor": 1, "max_attempts": 3}, [10, 10]),
    ],
)
async def test_exact_delays_are_kept_and_start_again_after_a_redrive(node, retry, delays_s):
    job = await node.client.jobs.create("q", retry=retry)
    assert job.retry.items() >= retry.items()
    assert await measure_delays_s(node) == delays_s
    await node.client.jobs.redrive(job.job_id)
    assert await measure_delays_s(node) == delays_s


@pytest.mark.parametrize(
    ("retry", "bounds_s"), [({"delays_s": [100], "jitter": True}, [100] * 40), ({"factor": 10}, [10, 100] + [600] * 38)]
)
async def test_jitter_picks_a_time_up_to_the_delay(node, retry, bounds_s):
    await node.client.jobs.create("q", retry=retry | {"max_attempts": 41})
    shares = [delay_s / bound_s for delay_s, bound_s in zip(await measure_delays_s(node), bounds_s, strict=True)]
    assert 0 <= min(shares) < 0.5 < max(shares) <= 1


async def test_an_expired_lease_waits_for_the_delay_and_a_handler_can_choose_another(node):
    client = node.client
    job = await client.jobs.create("q", retry={"delays_s": [500, 600, 700]})
    await client.claim("q", lease_s=30)
    await node.advance(s=60)
    (attempt,) = await client.jobs.attempts(job.job_id)
    assert ((await client.jobs.get(job.job_id)).next_attempt_at - attempt.ended_at).total_seconds() == 500
    await node.advance(s=500)
    (claimed,) = await client.claim("q")
    await client.complete(claimed.lease_token, "retryable_failure", retry_after_s=0)
    assert await measure_delays_s(node) == [700]


@pytest.mark.parametrize("source", ["queue", "queue later", "update", "key", "flow", "schedule", "function"])
async def test_a_list_can_come_from_anywhere(node, source):
    client = node.client
    if source == "queue":
        await client.queues.set("q", retry={"max_attempts": 2, "max_backoff_s": 20})
        await client.queues.set("q", retry=LISTED)
        assert (await client.queues.set("q", lease_s=30)).settings.retry == LISTED
        await client.jobs.create("q")
    elif source == "queue later":
        await client.queues.set("q", retry={"delays_s": [1, 1, 1]})
        await client.jobs.create("q")
        await client.queues.set("q", retry=LISTED)
    elif source == "update":
        job = await client.jobs.create("q", delay_s=60, retry={"for_s": 1})
        await client.jobs.set(job.job_id, retry=LISTED, delay_s=0)
    elif source == "key":
        await client.jobs.create("q", job_key="k", retry=LISTED)
    elif source == "flow":
        await client.jobs.create("flows", tasks={"q": {"retry": LISTED}})
    elif source == "schedule":
        await client.schedules.put("s", "q", cron="0 0 1 6 *", retry=LISTED)
        await client.schedules.set("s", priority="bulk")  # this sends the template back as the server showed it
        await client.schedules.run("s")
    else:
        await client.jobs.create("q")
        (claimed,) = await client.claim("q")
        await client.set_defaults(claimed.lease_token, retry=LISTED)
        await client.release(claimed.lease_token)
    assert await measure_delays_s(node) == LISTED["delays_s"]


async def test_a_job_takes_all_or_nothing_of_its_queues_policy(node):
    client = node.client
    await client.queues.set("q", retry={"delays_s": [1] * 5})
    own, following = await client.jobs.create("q", retry={"max_attempts": 6}), await client.jobs.create("q")
    assert following.retry == {"max_attempts": 6, "delays_s": [1] * 5} != own.retry
    await client.queues.set("q", retry=None)
    await client.claim("q", jobs_max=2)
    assert (await client.jobs.get(following.job_id)).retry == own.retry


@pytest.mark.parametrize(
    ("before", "changes", "after"),
    [
        (LISTED, {"max_attempts": 9}, {**LISTED, "max_attempts": 9}),
        (LISTED, {"jitter": True}, {**LISTED, "max_attempts": 4, "jitter": True}),
        (LISTED, {"delays_s": [1]}, {"delays_s": [1], "max_attempts": 2}),
        (LISTED, {"initial_backoff_s": 900}, {"max_attempts": 4, "initial_backoff_s": 900, "max_backoff_s": 900}),
        ({"jitter": False}, {"initial_backoff_s": 900}, {"max_attempts": 6, "initial_backoff_s": 900, "jitter": False}),
        ({"max_backoff_s": 50}, {"factor": 3}, {"max_attempts": 6, "initial_backoff_s": 10, "max_backoff_s": 50, "factor": 3}),
        ({"max_backoff_s": 5}, {"factor": 3}, {"max_attempts": 6, "initial_backoff_s": 10, "max_backoff_s": 5, "factor": 3}),
        ({"max_attempts": 9}, {"jitter": False}, {"max_attempts": 9, "initial_backoff_s": 10, "jitter": False}),
        ({"max_backoff_s": 50}, {"jitter": False}, {"max_attempts": 6, "initial_backoff_s": 10, "max_backoff_s": 50, "jitter": False}),
    ],
)
async def test_an_update_keeps_the_fields_that_it_does_not_replace(node, before, changes, after):
    job = await node.client.jobs.create("q", delay_s=60, retry=before)
    assert (await node.client.jobs.set(job.job_id, retry=changes)).retry == after
    await node.client.schedules.put("s", "q", every_s=60, retry=before)
    assert (await node.client.schedules.set("s", retry=changes)).retry == after


@pytest.mark.parametrize(
    ("retry", "text"),
    [
        ({"delays_s": []}, "delays_s"),
        ({"delays_s": [1] * 100}, "99"),
        ({"delays_s": [1, -1]}, "delays_s"),
        ({"delays_s": [31_622_401]}, "31622400"),
        ({"delays_s": 5}, "delays_s"),
        ({"delays_s": [1], "max_backoff_s": 60}, "cannot be combined"),
        ({"delays_s": [1], "initial_backoff_s": 60}, "cannot be combined"),
        ({"delays_s": [1], "factor": 2}, "cannot be combined"),
        ({"delays_s": [1], "max_attempts": 10**30}, "100"),
        ({"factor": 0.5}, "factor"),
        ({"factor": 101}, "100"),
        ({"factor": 1.0001}, "three decimal places"),
        ({"jitter": 0.5}, "jitter"),
    ],
)
async def test_an_invalid_policy_stores_nothing(node, retry, text):
    client = node.client
    job = await client.jobs.create("other", delay_s=60)
    for request in (
        client.jobs.create("q", retry=retry),
        client.jobs.create("flows", tasks={"q": {"retry": retry}}),
        client.jobs.set(job.job_id, retry=retry),
        client.queues.put("q", retry=retry),
        client.queues.set("q", retry=retry),
        client.schedules.put("s", "q", every_s=60, retry=retry),
    ):
        with pytest.raises(InvalidRequest, match=text):
            await request
    assert [queue.name for queue in (await client.queues.list()).items] == ["other"]
    assert (await client.jobs.get(job.job_id)).version == job.version
    with pytest.raises(ValueError, match=text):
        App().task("q", retry=retry)


@pytest.mark.parametrize("source", ["call", "plain job", "job of format 7"])
@pytest.mark.parametrize(
    ("retry", "delays_s"),
    [
        (RetryPolicy(delays_s=(5, timedelta(hours=2))), [5, 7200]),
        ({"delays_s": range(1, 6)}, [1, 2, 3, 4, 5]),
        (RetryPolicy(max_attempts=4, initial_backoff_s=100, factor=3, jitter=False), [100, 300, 900]),
    ],
)
async def test_a_functions_policy_applies_however_its_job_was_created(node, source, retry, delays_s):
    app, limits = App(), []

    @app.task("q", retry=retry)
    async def fail(job):
        limits.append(current_job().max_attempts)
        raise OSError

    if source == "call":
        await node.client.jobs.create_many([fail.new()])
    else:
        await (node.client.jobs.create("q") if source == "plain job" else node.create("q"))
    for delay_s in delays_s:
        assert [end.status for end in await node.work_off(app)] == ["RETRYING"]
        await node.advance(s=delay_s - 0.001)
        assert not await node.work_off(app)
        await node.advance(s=0.001)
    assert [end.status for end in await node.work_off(app)] == ["DEAD"]
    assert limits == [len(delays_s) + 1] * (len(delays_s) + 1)


@pytest.mark.parametrize(("asked_s", "ending"), [(None, "after its retry policy's exact delay of 7,200 s"), (60, "Z")])
async def test_a_waiting_job_names_its_exact_delay_unless_the_handler_chose_another(node, asked_s, ending):
    job = await node.client.jobs.create("q", retry={"delays_s": [7200]})
    (claimed,) = await node.client.claim("q")
    await node.client.complete(claimed.lease_token, "retryable_failure", retry_after_s=asked_s)
    assert (await node.client.jobs.waiting(job.job_id)).reasons[0].detail.endswith(ending)


@pytest.mark.virtual_time
async def test_a_queues_list_holds_on_every_node_and_under_a_new_leader():
    async with open_test_cluster(cluster={"group_count": 4}) as cluster:
        await cluster.wait_for_format()
        paths = [f"/v1/jobs/{(await cluster.call(1, 'POST', '/v1/jobs', {'queue': 'q'}))['job_id']}" for _ in range(8)]
        await cluster.call(2, "PATCH", "/v1/queues/q", {"retry": {"delays_s": [900, 7200]}})
        node_id, *_ = cluster.others(old_leader := cluster.leader_of(1))
        for delay_s in (900, 7200):
            for _ in paths:
                (job,) = (await cluster.call(node_id, "POST", "/v1/queues/q:claim", {"wait_s": 10}))["jobs"]
                await cluster.call(node_id, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "retryable_failure"})
            cluster.isolate(old_leader)
            await asyncio.sleep(5)
            for path in paths:
                job = await cluster.call(node_id, "GET", path)
                waits = datetime.fromisoformat(job["next_attempt_at"]) - datetime.fromisoformat(job["updated_at"])
                assert round(waits.total_seconds()) == delay_s
                await cluster.call(node_id, "POST", f"{path}:run")
