"""Flexible jobs yield to precise ones across a node, and tenants share the node's capacity for them by weight. Time is virtual."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from tests.harness.calling import OK, open_calling
from tests.harness.cluster import open_test_cluster
from tests.harness.virtual_loop import LoopClock
from wheelsched.cluster.replication.apply import LogEntryApplier
from wheelsched.cluster.replication.apply_queue import APPLY_BUDGET_MS
from wheelsched.cluster.replication.multi_raft import SATURATED_MS, WAVE_MS, WAVE_REST
from wheelsched.core.errors import Unavailable
from wheelsched.core.ids import group_of
from wheelsched.core.schemas.callbacks import StoredCallbackTarget
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model import keys
from wheelsched.model.commands import Claim, Create, Fire
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.model.tenants import TenantRow
from wheelsched.runtime.loop_lag import LoopLagMonitor
from wheelsched.runtime.pacer import Share
from wheelsched.scheduler.claims.broker import SERVED_AT_ONCE
from wheelsched.scheduler.limits import flexible_budget
from wheelsched.scheduler.limits.flexible_budget import LINGER_S, PAUSE_MAX_S, SIZE_MIN, SIZE_START, TICK_S, FlexibleBudget

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

COMMIT_S = 0.02
TENANTS = [f"t{number}" for number in range(40)]


class Start(NamedTuple):
    at_s: float
    tenant: str
    queue: str
    is_flexible: bool


class Bench:
    """Workers that record each job they start."""

    def __init__(self, tasks):
        self.tasks, self.workers, self.starts = tasks, [], []

    def work(self, node, tenant, queue="q", *, count=1, jobs_max=100):
        async def worker():
            while True:
                jobs = await node.claim(tenant, [queue], jobs_max=jobs_max, lease_ms=600_000, wait_ms=30_000, worker="w")
                self.starts += [Start(now_s(), tenant, queue, bool(job.state.lane)) for job in jobs]

        self.workers += [self.tasks.create_task(worker()) for _ in range(count)]

    async def wait_for(self, count):
        async with asyncio.timeout(60):
            while len(self.starts) < count:  # noqa: ASYNC110  # virtual time is free
                await asyncio.sleep(0.01)


def now_s():
    return asyncio.get_running_loop().time()


@asynccontextmanager
async def open_bench():
    async with asyncio.TaskGroup() as tasks:
        bench = Bench(tasks)
        yield bench
        for worker in bench.workers:
            worker.cancel()


@asynccontextmanager
async def open_node():
    """Yield a node with an executor, whose commits take `COMMIT_S`, and a bench of workers."""
    async with open_calling(lambda host, job, now: OK) as calling, open_bench() as bench:
        sync = calling.node.store.sync

        async def slow_sync():
            await asyncio.sleep(COMMIT_S)
            await sync()

        calling.node.store.sync = slow_sync
        yield calling, bench


async def create(node, tenants, count, *, at_ms, window_ms=0, queue="q", group=None):
    """Create `count` jobs for each tenant. A window of 1 ms makes a job flexible without moving its due time."""
    spec = encode_spec(JobSpec(window_ms=window_ms))

    def job_id():
        return next(new for new in iter(lambda: node.rng.randbytes(16), None) if group in (None, group_of(new, node.group_count)))

    await node.propose_many(
        [Create(job_id(), tenant, queue, 1, at_ms, 0, window_ms, 0, spec, b"1") for tenant in tenants for _ in range(count)]
    )


async def test_a_burst_of_precise_jobs_starts_before_the_flexible_jobs_of_other_tenants():
    async with open_node() as (calling, bench):
        node, due_ms = calling.node, calling.node.clock.wall_ms() + 1_000
        await create(node, TENANTS[:20], 5, at_ms=due_ms)
        await create(node, TENANTS[20:], 20, at_ms=due_ms + 1, window_ms=1)
        for tenant in TENANTS:
            bench.work(node, tenant, jobs_max=1 if tenant in TENANTS[:20] else 100)
        await bench.wait_for(500)
        assert [start.is_flexible for start in bench.starts] == [False] * 100 + [True] * 400


async def test_flexible_callbacks_wait_for_the_precise_callbacks_of_every_tenant():
    async with open_node() as (calling, _):
        tenants = [f"t{number}" for number in range(600)]
        spec = JobSpec(target=encode(StoredCallbackTarget("http://a.example/")))
        node, due_ms = calling.node, calling.node.clock.wall_ms() + 1_000
        creates = [
            Create(node.new_job_id(), tenant, "q", 1, due_ms, 0, window_ms, 0, encode_spec(replace(spec, window_ms=window_ms)), b"1")
            for window_ms in (0, 1)
            for tenant in tenants
        ]
        await node.propose_many(creates)
        await asyncio.sleep(5)
        is_flexible = {command.job_id: bool(command.window_ms) for command in creates}
        assert [is_flexible[call.job_id] for call in sorted(calling.calls, key=lambda call: call.at_s)] == [False] * 600 + [True] * 600


async def test_a_burst_on_one_node_holds_back_the_flexible_jobs_of_the_others():
    async with open_test_cluster() as cluster, open_bench() as bench:
        leaders = {cluster.leader_of(group): group for group in range(cluster.face(1).group_count)}
        (busy, busy_group), (other, other_group), *_ = leaders.items()
        node = cluster.face(other)
        due_ms = node.clock.wall_ms() + 2_000
        await create(node, TENANTS[:20], 5, at_ms=due_ms, group=busy_group)
        await create(node, TENANTS[20:], 20, at_ms=due_ms + 50, window_ms=1, group=other_group)
        for tenant in TENANTS:
            bench.work(cluster.face(busy) if tenant in TENANTS[:20] else node, tenant)
        await bench.wait_for(500)
        first_s = bench.starts[0].at_s
        # One queue may go ahead, because it has that node to itself.
        assert len({start.tenant for start in bench.starts if start.is_flexible and start.at_s < first_s + LINGER_S - TICK_S}) <= 1


async def test_a_burst_in_many_queues_is_handed_out_over_several_loop_iterations(monkeypatch):
    async with open_node() as (calling, bench):
        node, tenants = calling.node, [f"t{number}" for number in range(4 * SERVED_AT_ONCE)]
        await create(node, tenants, 1, at_ms=node.clock.wall_ms() + 1_000)
        loop, propose_many, claims_by_turn = asyncio.get_running_loop(), node.replicas.propose_many, Counter()

        def counted(pairs, **options):
            claims_by_turn[loop.turn_count] += isinstance(pairs[0][1], Claim)
            return propose_many(pairs, **options)

        monkeypatch.setattr(node.replicas, "propose_many", counted)
        for tenant in tenants:
            bench.work(node, tenant)
        await bench.wait_for(len(tenants))
        assert max(claims_by_turn.values()) == SERVED_AT_ONCE


async def test_precise_jobs_without_a_worker_hold_up_nothing():
    async with open_node() as (calling, bench):
        node, due_ms = calling.node, calling.node.clock.wall_ms() + 1_000
        await create(node, TENANTS[:20], 50, at_ms=due_ms)
        await create(node, TENANTS[20:], 5, at_ms=due_ms, window_ms=1)
        for tenant in TENANTS[20:]:
            bench.work(node, tenant)
        due_s = now_s() + (due_ms - node.clock.wall_ms()) / 1000
        await bench.wait_for(100)
        assert bench.starts[-1].at_s - due_s < LINGER_S


async def test_tenants_with_weights_1_and_3_start_flexible_jobs_in_that_proportion(monkeypatch):
    monkeypatch.setattr(flexible_budget, "SIZE_MAX", SIZE_START)  # a node on virtual time never lags, so its budget would outgrow the load
    async with open_node() as (calling, bench):
        node = calling.node
        await node.tenants.put("heavy", TenantRow(weight=3))
        for queue in "abcd":  # more queues and workers must not earn a tenant more
            await create(node, ["light"], 500, at_ms=node.clock.wall_ms(), window_ms=1, queue=queue)
        await create(node, ["heavy"], 4_000, at_ms=node.clock.wall_ms(), window_ms=1)
        for queue in "abcd":
            bench.work(node, "light", queue, count=8, jobs_max=50)
        bench.work(node, "heavy", count=20, jobs_max=50)
        await bench.wait_for(4_400)
        counts = Counter(start.tenant for start in bench.starts[1_000:4_200])
        assert counts["heavy"] / counts["light"] == pytest.approx(3, abs=0.4)


@pytest.mark.parametrize("is_cached", [True, False])
async def test_flexible_jobs_near_the_end_of_their_window_go_first(is_cached):
    async with open_node() as (calling, bench):
        node = calling.node
        ends_in_s = dict(zip(TENANTS, (8, 2, 6, 1, 9, 4, 7, 3), strict=False))
        for tenant, left_s in ends_in_s.items():
            await create(node, [tenant], 100, at_ms=node.clock.wall_ms() - 100_000, window_ms=100_000 + 1_000 * left_s)
        for job_id in [] if is_cached else list(node.replicas.job_cache.by_id):
            node.replicas.job_cache.drop(job_id)
        await create(node, ["busy"], 300, at_ms=node.clock.wall_ms())
        bench.work(node, "busy", count=3)
        for tenant in ends_in_s:
            bench.work(node, tenant)
        await bench.wait_for(1_100)
        assert {ends_in_s[start.tenant] for start in bench.starts[300:700]} == {1, 2, 3, 4}  # the budget has room for four claims


async def test_flexible_jobs_start_although_precise_jobs_never_let_up():
    async with open_node() as (calling, bench):
        node = calling.node
        await create(node, TENANTS[:3], 200, at_ms=node.clock.wall_ms() + 500, window_ms=1)
        for tenant in TENANTS[:3]:
            bench.work(node, tenant)
        bench.work(node, "busy", count=2)
        began_s = now_s()
        while sum(start.is_flexible for start in bench.starts) < 600:
            assert now_s() - began_s < PAUSE_MAX_S + 1
            await create(node, ["busy"], 200, at_ms=node.clock.wall_ms())
            await asyncio.sleep(LINGER_S / 2)
        assert now_s() - began_s > PAUSE_MAX_S


async def test_a_queue_that_has_the_node_to_itself_is_not_limited():
    async with open_node() as (calling, bench):
        await create(calling.node, ["only"], 3 * SIZE_START, at_ms=calling.node.clock.wall_ms(), window_ms=1)
        bench.work(calling.node, "only", count=3 * SIZE_START // 100)
        await bench.wait_for(3 * SIZE_START)
        assert len({start.at_s for start in bench.starts}) == 1


@pytest.mark.parametrize("trouble", ["slow commits", "loop lag"])
async def test_the_budget_grows_while_the_node_keeps_up_and_shrinks_when_it_does_not(trouble):
    class Queue:
        tenant, reserved = "t", 0

    loop = asyncio.get_running_loop()
    budget, commit_s = FlexibleBudget(LoopClock(), lambda _tenant: 1, lambda: None, lambda: None), 0.01

    def claim(queue):
        if not budget.allows(queue):
            budget.wait(queue, lambda: claim(queue), None)
            return
        queue.reserved = 100
        budget.charge_flexible(queue, 100)
        loop.call_later(commit_s, end, queue)

    def end(queue):
        queue.reserved = 0
        budget.settle(queue)
        claim(queue)

    for _ in range(30):
        claim(Queue())
    await asyncio.sleep(1)
    assert budget.size > 29 * 110
    for _ in range(100):
        claim(Queue())
    if trouble == "slow commits":
        commit_s = 0.2
    for _ in range(35):
        loop._now_us += 100_000 * (trouble == "loop lag")
        await asyncio.sleep(0.1 * (trouble == "slow commits") + 1e-6)
    assert budget.size == SIZE_MIN


@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_claim_that_does_not_wait_still_gets_flexible_jobs_that_are_waiting_for_their_turn(is_remote):
    async with open_test_cluster() as cluster:
        leader = cluster.leader_of(0)
        node = cluster.face(leader)
        await create(node, ["default"], 3, at_ms=node.clock.wall_ms(), window_ms=1, group=0)
        budget = node.dispatcher.budget
        budget.pause()
        budget.wait(node.dispatcher.callbacks, lambda: None, None)
        await asyncio.sleep(LINGER_S - TICK_S)
        assert budget.is_paused
        response = await cluster.call(cluster.others(leader)[0] if is_remote else leader, "POST", "/v1/queues/q:claim", {"max": 10})
        assert len(response["jobs"]) == 3


async def test_an_overloaded_node_rejects_creates_but_serves_claims(monkeypatch):
    async with open_test_cluster() as cluster:
        await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"})
        monkeypatch.setattr(LoopLagMonitor, "persists_above", lambda *_: True)
        with pytest.raises(Unavailable, match="overloaded"):
            cluster.face(1).check_admission()
        assert len((await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"]) == 1


async def test_the_stragglers_of_a_burst_start_before_any_flexible_job():
    async with open_node() as (calling, bench):
        node, due_ms = calling.node, calling.node.clock.wall_ms() + 1_000
        await create(node, TENANTS[:30], 2, at_ms=due_ms)
        await create(node, TENANTS[30:], 5, at_ms=due_ms + 100, window_ms=1)
        for tenant in TENANTS[:20] + TENANTS[30:]:
            bench.work(node, tenant)
        await bench.wait_for(40)
        for tenant in TENANTS[20:30]:  # their workers come one by one
            await asyncio.sleep(LINGER_S / 2)
            bench.work(node, tenant)
        await bench.wait_for(110)
        assert [start.is_flexible for start in bench.starts] == [False] * 60 + [True] * 50


async def test_a_slow_worker_with_a_backlog_does_not_prolong_a_burst():
    async with open_node() as (calling, bench):
        node, due_ms = calling.node, calling.node.clock.wall_ms() + 1_000
        await create(node, TENANTS[:20], 2, at_ms=due_ms)
        await create(node, ["slow"], 150, at_ms=due_ms)
        await create(node, TENANTS[30:], 5, at_ms=due_ms + 100, window_ms=1)
        for tenant in TENANTS:
            bench.work(node, tenant)
        bench.work(node, "slow", jobs_max=1)
        await bench.wait_for(240)
        assert max(start.at_s for start in bench.starts if start.is_flexible) - bench.starts[0].at_s < 2 * LINGER_S


async def test_flexible_jobs_and_background_work_wait_for_the_end_of_a_pause():
    async with open_node() as (calling, _):
        node, due_ms = calling.node, calling.node.clock.wall_ms() + 100
        await create(node, TENANTS, 1, at_ms=due_ms, window_ms=1)
        await create(node, ["steady"], 1, at_ms=due_ms + 1_000)
        budget = node.dispatcher.budget
        budget.pause()
        background = node.dispatcher.firing.background_share
        for _ in range(30):
            budget.pause()
            await asyncio.sleep(0.1)
        assert (node.metrics.jobs_fired, background()) == (1, Share.BESIDE_BURST)
        assert await node.dispatcher.audit.sweep() == 0
        await asyncio.sleep(LINGER_S + 3 * TICK_S)
        assert (node.metrics.jobs_fired, background()) == (1 + len(TENANTS), Share.NORMAL)


async def test_a_new_queue_is_not_searched_for_expired_jobs_before_it_can_have_any(monkeypatch):
    async with open_node() as (calling, _):
        node, scan, families = calling.node, calling.node.store.scan, []
        await asyncio.sleep(1)
        await create(node, TENANTS, 1, at_ms=node.clock.wall_ms())
        monkeypatch.setattr(node.store, "scan", lambda family, *rest: families.append(family) or scan(family, *rest))
        await asyncio.sleep(3 * node.settings.scheduler.purge_interval_s)
        assert families and keys.DONE not in families


@pytest.mark.parametrize("is_saturated", [False, True])
async def test_a_saturated_node_collects_commands_while_its_last_entries_are_pending_but_not_for_long(is_saturated):
    async with open_test_cluster() as cluster:
        node = cluster.face(cluster.leader_of(0))
        node.replicas._saturated_until_ms = (node.clock.mono_ms() + SATURATED_MS) * is_saturated
        cluster.isolate(cluster.leader_of(0))
        before, batches = node.replicas.entry_count, []
        for _ in range(20):
            batches.append(node.replicas.propose(0, Fire(0)))
            await asyncio.sleep(0.001)
        assert node.replicas.entry_count - before == (WAVE_REST if is_saturated else 20)
        await asyncio.sleep((WAVE_MS + node.replicas.settings.tick_ms) / 1000)
        assert node.replicas.inbox_count == 0
        cluster.heal()
        await asyncio.gather(*(batch.future for batch in batches))


@pytest.mark.parametrize(("apply_ms", "enough", "is_saturated"), [(0, 1, False), (APPLY_BUDGET_MS, 1, True), (APPLY_BUDGET_MS, 5, False)])
async def test_a_node_is_saturated_if_enough_entries_have_to_wait_to_be_applied(monkeypatch, apply_ms, enough, is_saturated):
    monkeypatch.setattr("wheelsched.cluster.replication.multi_raft.SATURATED_ENTRIES", enough)  # the node has only two groups

    def slow_apply(self, item):
        asyncio.get_running_loop()._now_us += 1_000 * apply_ms
        apply(self, item)

    apply = LogEntryApplier.apply
    async with open_node() as (calling, _):
        node = calling.node
        monkeypatch.setattr(LogEntryApplier, "apply", slow_apply)
        await create(node, ["t"], 100, at_ms=node.clock.wall_ms() + 60_000)
        assert (node.replicas._saturated_until_ms > node.clock.mono_ms()) == is_saturated
