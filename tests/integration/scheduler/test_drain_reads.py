"""A backlog that does not fit its ready queues is read back about once, and its jobs are handed out once and in order."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.harness.callers import Callers
from tests.harness.checks import check_audit
from tests.harness.node import make_settings, open_test_node
from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.model import keys
from wheelsched.model.rows import split_job

pytestmark = pytest.mark.slow

JOBS, BATCH, READY_MAX, REFILL_ROWS, GROUPS = 1_200, 150, 160, 64, 8
PRIORITIES = ("critical", "default", "bulk")


@pytest.fixture
async def node(monkeypatch):
    monkeypatch.setattr("wheelsched.scheduler.upkeep.ready_queue_refill.REFILL_ROWS", REFILL_ROWS)
    async with open_test_node(settings=make_settings({"cluster": {"group_count": GROUPS}}, ready_queue_max=READY_MAX)) as node:
        yield node


def placed(number):
    """Return an idempotency key that puts the jobs of one batch into one group, as the SDKs' keys do."""
    return {"idempotency_key": f"wheelsched-retry:{number // BATCH % GROUPS * PARTITION_COUNT // GROUPS:016x} {number}"}


def own_key(number):
    return {"idempotency_key": f"order-{number}"}


async def fill(node, fields_of):
    """Create the backlog in batches. Each job's payload is its number, and each job is due a millisecond after the previous one."""
    start_ms = node.now_ms + 1_000
    for first in range(0, JOBS, BATCH):
        jobs = [
            {"queue": "q", "payload": number, "delay_s": (start_ms + number - node.now_ms) / 1000, **fields_of(number)}
            for number in range(first, first + BATCH)
        ]
        await Callers(node).ok("POST", "/v1/jobs:batch", {"jobs": jobs}, token=None)
    await node.advance(to=start_ms + JOBS)


def count_reads(node, monkeypatch):
    """Empty the job cache, as a large backlog would, and return a counter of the rows that are read from now on, by family."""
    node.node.replicas.job_cache.clear()
    counts = Counter()

    def count(name, size_of):
        read = getattr(node.store, name)

        def counted(family, *arguments):
            result = read(family, *arguments)
            counts[family] += size_of(result)
            return result

        monkeypatch.setattr(node.store, name, counted)

    count("_get", lambda _: 1)
    for name in ("_multiget", "_scan"):  # in a `MemoryStore`, `find` calls `_scan`
        count(name, len)
    return counts


async def refill(node):
    while await node.node.dispatcher._refiller.run_once():
        pass


async def drain(node):
    """Claim and complete every job, and return their numbers in the order of their claims."""
    numbers = []
    while jobs := await node.claim("q", jobs_max=50):
        numbers += [int(job.payload) for job in jobs]
        await node.together(*map(node.complete, jobs))
        await refill(node)
    return numbers


def check_reads(counts, *, states=1.0, index_rows=2.0):
    """Check the rows read per job. Index rows are small and adjacent, and a refill reads some beyond those that it uses."""
    per_job = {family: counts[family] / JOBS for family in (keys.STATE, keys.JOBS, keys.INDEX)}
    assert 1 <= per_job[keys.STATE] <= states + 0.1 and 1 <= per_job[keys.JOBS] <= 1.1 and per_job[keys.INDEX] <= index_rows, per_job


@pytest.mark.parametrize("fields_of", [placed, own_key], ids=["batches", "own keys"])
async def test_each_job_is_read_once_and_claimed_in_order(node, monkeypatch, fields_of):
    await fill(node, fields_of)
    counts = count_reads(node, monkeypatch)
    assert await drain(node) == list(range(JOBS))
    check_reads(counts)


async def test_priorities_keep_their_weights_and_do_not_read_each_others_jobs(node, monkeypatch):
    await fill(node, lambda number: placed(number) | {"priority": PRIORITIES[number % 3]})
    counts = count_reads(node, monkeypatch)
    numbers = await drain(node)
    check_reads(counts, index_rows=2.0 * len(PRIORITIES))
    for priority in range(3):
        assert [number for number in numbers if number % 3 == priority] == list(range(priority, JOBS, 3))
    assert Counter(PRIORITIES[number % 3] for number in numbers[:500]) == {"critical": 350, "default": 125, "bulk": 25}


@pytest.mark.parametrize(
    ("settings", "states"),
    # A fair queue reads each job to find its key, and once more for its claim, since the turns decide which jobs come next.
    [({}, 1), ({"max_concurrency_per_key": 2}, 1), ({"ordered_keys": True}, 1), ({"fair_keys": True}, 2)],
    ids=["no setting", "concurrency", "ordered", "fair"],
)
async def test_jobs_with_keys_are_read_once_and_keep_their_keys_order(node, monkeypatch, settings, states):
    await Callers(node).ok("PUT", "/v1/queues/q", settings, token=None)
    key_count = JOBS // 4
    await fill(node, lambda number: {"job_key": f"account-{number % key_count}"})
    counts = count_reads(node, monkeypatch)
    numbers = await drain(node)
    assert sorted(numbers, key=lambda number: number % key_count) == sorted(range(JOBS), key=lambda number: number % key_count)
    assert counts[keys.STATE] <= (states + 0.1) * JOBS and counts[keys.JOBS] <= (states + 0.1) * JOBS, counts


async def test_retries_are_read_once_and_keep_their_places(node, monkeypatch):
    await fill(node, placed)
    while jobs := await node.claim("q", jobs_max=50):
        await node.together(*(node.complete(job, "retryable_failure", retry_after_s=5) for job in jobs))
        await refill(node)
    await node.advance(s=5)
    counts = count_reads(node, monkeypatch)
    assert await drain(node) == list(range(JOBS))
    check_reads(counts)


async def test_callbacks_are_read_once(node, monkeypatch):
    await fill(node, lambda number: placed(number) | {"target": {"type": "http", "url": "https://a.example.com/"}})
    callbacks, numbers = node.node.dispatcher.callbacks, []
    counts = count_reads(node, monkeypatch)
    while jobs := await callbacks.claim(jobs_max=10, wait_ms=0, worker="executor"):
        numbers += [int(job.payload) for job in jobs]
        await node.together(*map(node.complete, jobs))
        for job in jobs:
            callbacks.end(job.state.job_id, job.state.fencing)
        await refill(node)
    assert numbers == list(range(JOBS))
    check_reads(counts)


async def test_a_job_that_is_cancelled_after_its_refill_is_not_claimed(node):
    await fill(node, placed)
    cache = node.node.replicas.job_cache
    cache.clear()
    first = [int(job.payload) for job in await node.claim("q", jobs_max=100, lease_s=600)]
    await refill(node)
    *_, cached = cache.by_id.values()
    assert cached.state.attempt == 0
    number = int(split_job(cached.row)[1])
    await node.cancel(cached.state.job_id)
    assert first + await drain(node) == [*range(number), *range(number + 1, JOBS)]
    await check_audit(node)


@pytest.mark.parametrize(
    ("limit", "value"), [("scheduler.firing.timer_loader.SLICE_BYTES", 100), ("engine.job_cache.OVERHEAD_BYTES", 512 * 1024)]
)
async def test_a_refill_does_not_cache_jobs_that_are_too_large(node, monkeypatch, limit, value):
    await fill(node, placed)
    cache, queue = node.node.replicas.job_cache, node.node.dispatcher.queues.get("default", "q")
    cache.clear()
    monkeypatch.setattr(f"wheelsched.{limit}", value)
    ready_count = queue.ready_count
    claimed = await node.claim("q", jobs_max=100, lease_s=600)
    await refill(node)
    assert queue.ready_count > ready_count - len(claimed)
    assert set(cache.by_id) == {job.state.job_id for job in claimed}


async def test_a_large_ready_queue_is_refilled_only_shortly_before_its_claims(node, monkeypatch):
    monkeypatch.setattr("wheelsched.scheduler.ready.queues.REFILL_UP_TO_JOBS", 20)
    await fill(node, placed)
    queue = node.node.dispatcher.queues.get("default", "q")
    for _ in range(queue.ready_count - 21):
        await node.claim("q", lease_s=600)
    await refill(node)
    assert queue.ready_count == 21
    await node.claim("q", lease_s=600)
    await refill(node)
    assert queue.ready_count == 20 + REFILL_ROWS
