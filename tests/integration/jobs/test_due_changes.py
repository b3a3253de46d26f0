"""A job can be changed until it starts, and a cancellation can insist that it has not. Either races with a claim, and only one wins."""

import asyncio
import random

import pytest

from tests.harness.checks import check_audit, check_depth, check_listing, check_rows, check_schedules
from tests.harness.cluster import open_test_cluster
from tests.harness.node import make_settings, open_test_node
from wheelsched.api import Api
from wheelsched.api.handlers.bulk.changes import JobChanger
from wheelsched.client import AsyncClient
from wheelsched.core.errors import JobNotScheduled, JobStarted, WheelschedError
from wheelsched.core.ids import parse_job_id
from wheelsched.testing.direct import DirectTransport

PRIORITIES = ("critical", "default", "bulk")


async def check(node, queue="q"):
    check_rows(node.store, node.node.group_count)
    check_schedules(node.store, node.node.group_count)
    await check_depth(node, queue)
    await check_listing(node)
    await check_audit(node)


@pytest.fixture
async def node():
    async with open_test_node(settings={"cluster": {"group_count": 2}}) as node:
        yield node
        await check(node)


async def run_all(client, queue="q"):
    """Run the due jobs one at a time, and return their payloads."""
    payloads = []
    while jobs := await client.claim(queue):
        payloads.append(jobs[0].payload)
        await client.complete(jobs[0].lease_token, "succeeded")
    return payloads


async def test_a_due_job_gets_a_higher_priority_and_keeps_its_place_otherwise(node):
    jobs = node.client.jobs
    first, second, third = [await jobs.create("q", number) for number in (1, 2, 3)]
    await node.advance(s=5)
    assert (await jobs.set(third.job_id, priority="critical")).status == "QUEUED"
    await jobs.set(first.job_id, payload=10, run_at="2020-01-01T00:00:00Z")
    assert (await jobs.get(first.job_id)).fire_at == first.fire_at == second.fire_at
    assert await run_all(node.client) == [3, 10, 2]


async def test_a_postponed_job_waits_again_and_its_history_shows_both_times(node):
    job = await node.client.jobs.create("q", 1, start_deadline_s=30)
    await node.advance(s=5)
    moved = await node.client.jobs.set(job.job_id, delay_s=600)
    await node.advance(s=599)
    assert (moved.status, await run_all(node.client)) == ("SCHEDULED", [])
    await node.advance(s=1)
    assert await run_all(node.client) == [1]
    events = await node.client.jobs.events(job.job_id)
    assert [event.to_status for event in events] == ["SCHEDULED", "QUEUED", "SCHEDULED", "QUEUED", "RUNNING", "SUCCEEDED"]
    assert (events[1].at, events[3].at) == (job.fire_at, moved.fire_at)


@pytest.mark.parametrize("ending", ["running", "released", "snoozed", "retried", "succeeded"])
async def test_a_job_that_has_started_is_neither_changed_nor_cancelled(node, ending):
    client = node.client
    job = await client.jobs.create("q")
    (claimed,) = await client.claim("q")
    if ending in ("released", "snoozed"):
        await client.release(claimed.lease_token, delay_s=9 if ending == "snoozed" else None)
    elif ending != "running":
        await client.complete(claimed.lease_token, "succeeded" if ending == "succeeded" else "retryable_failure")
    before = await client.jobs.get(job.job_id)
    with pytest.raises(JobNotScheduled):
        await client.jobs.set(job.job_id, priority="bulk")
    with pytest.raises(JobStarted):
        await client.jobs.cancel(job.job_id, if_not_started=True)
    assert await client.jobs.get(job.job_id) == before


async def test_a_conditional_cancellation_can_be_repeated(node):
    job = await node.client.jobs.create("q")
    assert [(await node.client.jobs.cancel(job.job_id, if_not_started=True)).status for _ in range(2)] == ["CANCELLED"] * 2


async def test_a_flow_starts_with_its_tasks_and_a_parent_with_its_children(node):
    jobs = node.client.jobs
    waiting = [await jobs.create("flows", tasks={"q": {}}, delay_s=60), await jobs.create("q", wait_for_children=True)]
    started = [await jobs.create("flows", tasks={"q": {}}), await jobs.create("q", wait_for_children=True)]
    await jobs.create("q", parent=started[1].job_id)
    for job in waiting:
        assert (await jobs.cancel(job.job_id, if_not_started=True)).status == "CANCELLED"
    for job in started:
        with pytest.raises(JobStarted):
            await jobs.cancel(job.job_id, if_not_started=True)


async def test_a_postponed_job_whose_claim_was_undelivered_does_not_block_its_ordered_key(node):
    await node.client.queues.set("q", ordered_keys=True)
    first, _ = [await node.client.jobs.create("q", number, job_key="k") for number in (1, 2)]
    node.node.dispatcher.claims.give_back(await node.claim("q"))
    await node.settle()
    await node.client.jobs.set(first.job_id, delay_s=3_600)
    assert await run_all(node.client) == [2]


async def test_a_reserved_job_is_handed_out_with_its_new_payload(node):
    job = await node.client.jobs.create("q", "old")
    claims, queue = node.node.dispatcher.claims, node.node.dispatcher.queues.get(node.tenant, "q")
    reservation = claims.take_for_offer(queue, 1)
    await node.client.jobs.set(job.job_id, payload="new")
    assert await claims.claim_reserved(queue, reservation, lease_ms=None, worker="w") == []
    assert (await run_all(node.client), queue.reserved) == (["new"], 0)


async def test_a_changed_callback_is_claimed_once(node):
    job = await node.client.jobs.create("q", "old", target={"type": "http", "url": "https://example.com/paid"})
    await node.client.jobs.set(job.job_id, payload="new", priority="bulk")
    claimed = await node.while_running(node.node.dispatcher.callbacks.claim(jobs_max=10, wait_ms=0, worker="executor"))
    assert [(each.state.job_id, each.payload) for each in claimed] == [(parse_job_id(job.job_id), b'"new"')]


async def test_a_bulk_cancellation_spares_a_due_job_that_loses_its_label_meanwhile(node, monkeypatch):
    kept, _ = [await node.client.jobs.create("q", labels={"batch": "a"}) for _ in range(2)]
    allowed = JobChanger.allowed

    async def relabel_first(self, jobs):
        await node.update(parse_job_id(kept.job_id), labels={"batch": "b"})
        return await allowed(self, jobs)

    monkeypatch.setattr(JobChanger, "allowed", relabel_first)
    assert (await node.client.jobs.change_many("cancel", queue="q", labels={"batch": "a"})).changed == 1
    assert (await node.client.jobs.get(kept.job_id)).status == "QUEUED"


QUEUES = {
    "plain": {},
    "limited": {"max_concurrency": 2},
    "per key": {"max_concurrency_per_key": 1},
    "ordered": {"ordered_keys": True},
    "fair": {"fair_keys": True},
    "fair and ordered": {"fair_keys": True, "ordered_keys": True},
}


class Races:
    """Changes, cancels and claims random jobs at the same time. `payloads` has what each job that is yet to start must run with."""

    def __init__(self, seed, clients, settings):
        self.rng, self.clients, self.settings = random.Random(seed), clients, settings
        self.payloads, self.started, self.cancelled, self.running = {}, {}, set(), []

    @property
    def client(self):
        return self.rng.choice(self.clients)

    async def begin(self):
        await self.client.queues.set("q", **self.settings)
        await self.client.schedules.put("s", "q", 0, max_concurrency=1)

    async def create(self):
        rng = self.rng
        if rng.random() < 0.2:
            job = await self.client.schedules.run("s")
        else:
            job = await self.client.jobs.create("q", 0, job_key=rng.choice((None, "a", "b")), priority=rng.choice(PRIORITIES))
        self.payloads[job.job_id] = 0

    async def change(self, job_id, turns):
        rng = self.rng
        others = ({}, {"priority": rng.choice(PRIORITIES)}, {"delay_s": rng.choice((0, 2))}, {"window_s": rng.choice((0, 1))})
        changes = {"payload": self.payloads[job_id] + 1, **rng.choice(others)}
        for _ in range(turns):
            await asyncio.sleep(0)
        try:
            if rng.random() < 0.15:
                await self.client.jobs.cancel(job_id, if_not_started=True)
                self.cancelled.add(job_id)
            else:
                self.payloads[job_id] = (await self.client.jobs.set(job_id, **changes)).payload
        except WheelschedError as error:
            assert isinstance(error, JobNotScheduled | JobStarted), error
            return job_id

    async def claim(self):
        for job in await self.client.claim("q", jobs_max=self.rng.choice((1, 3)), lease_s=3_600):
            assert job.job_id not in self.started, "a job was handed out twice"
            self.started[job.job_id] = job.payload
            self.running.append(job)

    async def race(self):
        rng = self.rng
        for _ in range(rng.randrange(6)):
            await self.create()
        waiting = [job_id for job_id in self.payloads if job_id not in self.started and job_id not in self.cancelled]
        calls = [self.change(job_id, rng.randrange(4)) for job_id in rng.sample(waiting, min(len(waiting), 8))] + [self.claim()]
        rng.shuffle(calls)
        rejected = set(await asyncio.gather(*calls)) - {None}
        assert rejected <= self.started.keys(), "a change lost against no claim"
        self.check()
        await self.complete(rng.randrange(4))

    def check(self):
        assert not self.cancelled & self.started.keys(), "both a claim and a cancellation won"
        assert self.started.items() <= self.payloads.items(), "a job started without a change that had succeeded"
        assert len(self.running) <= self.settings.get("max_concurrency", 999) and sum(bool(job.schedule) for job in self.running) <= 1
        if self.settings.keys() & {"ordered_keys", "max_concurrency_per_key"}:
            keys = [job.job_key for job in self.running if job.job_key]
            assert len(keys) == len(set(keys))

    async def complete(self, count):
        for _ in range(min(count, len(self.running))):
            await self.client.complete(self.running.pop(0).lease_token, "succeeded")

    async def drain(self, advance):
        for _ in range(len(self.payloads) + 5):
            if self.started.keys() | self.cancelled == self.payloads.keys():
                return
            await self.complete(99)
            await advance()
            await self.claim()
            self.check()
        raise AssertionError("a job never started")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 10))])
@pytest.mark.parametrize("kind", QUEUES)
async def test_changes_race_with_claims(kind, seed):
    settings = make_settings({"cluster": {"group_count": 2}}, ready_queue_max=(4, 1_000)[seed % 2])
    async with open_test_node(settings=settings) as node:
        races = Races(f"{kind} {seed}", [node.client], QUEUES[kind])
        await races.begin()
        for step in range(16):
            await races.race()
            await node.advance(s=races.rng.choice((0.001, 1)))
            if step % 4 == 3:
                await check(node)
        await races.drain(lambda: node.advance(s=3))
        await check(node)


class ClusterMember:
    """Lets a client call one node of a test cluster."""

    def __init__(self, node):
        self.api = Api(node)

    async def while_running(self, call):
        return await call


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 6))])
async def test_changes_race_with_claims_on_three_nodes(seed):
    async with open_test_cluster(seed=seed, latency_ms=2) as cluster:
        await cluster.wait_for_format()
        clients = [AsyncClient(transport=DirectTransport(ClusterMember(cluster.face(node_id)))) for node_id in cluster.nodes]
        races = Races(seed, clients, list(QUEUES.values())[(seed + 3) % len(QUEUES)])
        await races.begin()
        for _ in range(12):
            await races.race()
        await races.drain(lambda: asyncio.sleep(1))
