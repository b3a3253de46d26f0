"""While a leader loads many distant retries or sleepers, its event loop rests, and other jobs do not wait for the end of the load."""

import asyncio
import random

import pytest

from tests.harness.callers import Callers
from tests.harness.checks import check_audit, check_depth
from tests.harness.cluster import open_test_cluster
from tests.harness.node import open_test_node
from wheelsched.runtime.pacer import SLICE_S, Share, pacing
from wheelsched.scheduler.firing import timer_loader
from wheelsched.scheduler.timers import wheels

pytestmark = pytest.mark.slow

DAY_S = 86_400
GROUPS, SLICE_ROWS, SLICE_RETRIES = 2, 16, 4
FLEXIBLE = {"timing": {"class": "flexible", "window_s": 1}}


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch):
    monkeypatch.setattr(timer_loader, "SLICE_ROWS", SLICE_ROWS)
    monkeypatch.setattr(timer_loader, "SLICE_RETRIES", SLICE_RETRIES)
    monkeypatch.setattr(timer_loader, "START_SLICES", 0)
    monkeypatch.setattr(wheels, "SPILL_FROM_COUNT", 0)


def open_node():
    return open_test_node(settings={"cluster": {"group_count": GROUPS}})


def batch_of(count, queue="sleepers", **fields):
    return {"jobs": [{"queue": queue, "idempotency_key": f"{queue}-{number}", **fields} for number in range(count)]}


async def add_retries(node, count, queue="sleepers", *, delay_s=DAY_S):
    await Callers(node).ok("POST", "/v1/jobs:batch", batch_of(count, queue), token=None)
    jobs = []
    while claimed := await node.claim(queue, jobs_max=100):
        jobs += await node.together(*(node.complete(job, "retryable_failure", retry_after_s=delay_s) for job in claimed))
    await node.advance(ms=1)
    return jobs


async def restart_with_loader_stopped(node):
    """Crash and start the node, and return its loader. That reads on by itself only once the caller releases its lock."""
    await node.crash()
    await node.open(settle=False, load=False)
    loader = node.node.dispatcher.loader
    await loader._lock.acquire()
    return loader


def take_turns(loader, count):
    for _ in range(count):
        loader._read_next()


async def claim_ids(node, queue):
    return [job.state.job_id for job in await node.claim(queue, jobs_max=100, lease_s=600)]


async def finish_load(node, loader, *queues):
    loader._lock.release()
    await node.settle()
    for queue in ("sleepers", *queues):
        await check_depth(node, queue)
    await check_audit(node)


async def test_other_queues_are_loaded_before_the_sleepers_that_precede_them():
    async with open_node() as node:
        await add_retries(node, 200)
        (retry,) = await add_retries(node, 1, "retrying", delay_s=5)
        await node.create("running")
        (running,) = await node.claim("running", lease_s=600)
        precise, flexible = await node.create("precise"), await node.create("flexible", window_s=1)
        await node.advance(s=1)
        loader = await restart_with_loader_stopped(node)
        take_turns(loader, 6 * GROUPS)
        dispatcher = node.node.dispatcher
        assert len(dispatcher.timers.distant) < 50
        assert dispatcher.leases.get(running.state.job_id) is not None
        assert dispatcher.timers.next_deadline_ms() <= retry.next_attempt_at_ms
        assert (await claim_ids(node, "precise"), await claim_ids(node, "flexible")) == ([precise.job_id], [flexible.job_id])
        await finish_load(node, loader, "retrying", "running", "precise", "flexible")
        assert (len(dispatcher.timers), len(dispatcher.timers.distant)) == (1, 200)


async def test_a_flexible_backlog_takes_turns_with_the_sleepers():
    async with open_node() as node:
        await add_retries(node, 200)
        await Callers(node).ok("POST", "/v1/jobs:batch", batch_of(80, "flexible", **FLEXIBLE), token=None)
        await node.advance(s=1)
        loader = await restart_with_loader_stopped(node)
        take_turns(loader, 12 * GROUPS)
        assert len(node.node.dispatcher.timers.distant) < 100
        assert len(await claim_ids(node, "flexible")) == 80
        await finish_load(node, loader, "flexible")


async def test_a_sleeper_that_is_woken_before_the_loader_reaches_it_starts_at_once():
    async with open_node() as node:
        job = max(await add_retries(node, 200), key=lambda job: job.serial)
        loader = await restart_with_loader_stopped(node)
        take_turns(loader, 4 * GROUPS)
        await node.run_now(job)
        (claimed,) = await node.claim("sleepers")
        assert claimed.state.job_id == job.job_id
        await node.complete(claimed, "retryable_failure", retry_after_s=DAY_S)
        await finish_load(node, loader)
        assert len(node.node.dispatcher.timers.distant) == 200


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("settings", [{}, {"ordered_keys": True}, {"max_concurrency_per_key": 1, "fair_keys": True}], ids=" ".join)
async def test_jobs_that_change_during_the_load_run_exactly_once(settings, seed):
    rng, completed = random.Random(seed), []

    async def work(queue):
        for job in (jobs := await node.claim(queue, jobs_max=3)):
            if rng.random() < 0.3 and job.state.attempt < job.state.max_attempts:
                await node.complete(job, "retryable_failure", retry_after_s=0)
            else:
                completed.append((await node.complete(job)).job_id)
        return jobs

    async with open_node() as node:
        sleepers = await add_retries(node, 120)
        await Callers(node).ok("PUT", "/v1/queues/small", settings, token=None)
        batch = {"jobs": [{"queue": "small", "job_key": f"key-{number % 2}", **(FLEXIBLE if number % 3 else {})} for number in range(14)]}
        await Callers(node).ok("POST", "/v1/jobs:batch", batch, token=None)
        await node.advance(s=3)
        wanted = [record.state.job_id for record in await node.list_jobs("small")]
        assert len(wanted) == 14
        loader = await restart_with_loader_stopped(node)
        rng.shuffle(sleepers)
        while loader.is_behind:
            loader._read_next()
            wanted.append((await node.run_now(sleepers.pop())).job_id)
            await node.cancel(sleepers.pop())
            await work(rng.choice(["sleepers", "small"]))
        await finish_load(node, loader, "small")
        while await work("sleepers") or await work("small"):
            await node.settle()
        assert sorted(completed) == sorted(wanted)
        assert (await node.depth("sleepers"))["RETRYING"] == (0, len(sleepers), 0)


@pytest.mark.virtual_time
@pytest.mark.parametrize("cause", ["start", "failover", "clock step"])
async def test_the_event_loop_rests_during_the_load(cause, monkeypatch):
    count, loop, rows_between_rests = 400, asyncio.get_running_loop(), [0]
    decode_state = timer_loader.decode_state

    def count_row(row):
        rows_between_rests[-1] += 1
        return decode_state(row)

    def note_rest():
        if rows_between_rests[-1]:
            rows_between_rests.append(0)

    async with open_test_cluster(3 if cause == "failover" else 1, cluster={"group_count": 1}) as cluster:
        await cluster.wait_for_format()
        leader = cluster.leader_of(0)
        await cluster.call(leader, "POST", "/v1/jobs:batch", batch_of(count))
        while jobs := (await cluster.call(leader, "POST", "/v1/queues/sleepers:claim", {"max": 100}))["jobs"]:
            ends = [{"token": job["lease_token"], "outcome": "retryable_failure", "retry_after_s": DAY_S} for job in jobs]
            await cluster.call(leader, "POST", "/v1/attempts:complete", {"completions": ends})
        await asyncio.sleep(2)
        monkeypatch.setattr(timer_loader, "decode_state", count_row)
        # For the pacer, a slice of retries takes as long as it does at its real size.
        with pacing(lambda: Share.NORMAL, lambda: loop.time() + sum(rows_between_rests) * SLICE_S / SLICE_RETRIES):
            watching = asyncio.create_task(loop.watch(5_000, note_rest))
            if cause == "clock step":
                cluster.nodes[leader].machine_clock.stepped_ms -= 1_500
            else:
                await cluster.nodes[leader].crash()
            if cause == "start":
                await cluster.nodes[leader].start()
            await watching
        assert sum(rows_between_rests) == len(cluster.face(cluster.leader_of(0)).dispatcher.timers.distant) == count
        assert max(rows_between_rests) <= 4 * SLICE_RETRIES
