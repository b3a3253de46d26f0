"""Many tenants' precise jobs are due at one instant. Nodes forecast them, and claim them as they fire."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest

from tests.harness.calling import DOWN, OK, open_calling
from tests.harness.cluster import open_test_cluster
from tests.harness.http import call, open_api
from tests.harness.virtual_cluster import CallNetwork, Gone
from wheelsched.cluster.replication import proposal_queue
from wheelsched.core.errors import WheelschedError
from wheelsched.core.instants import format_instant
from wheelsched.model.commands import Claim, Fire
from wheelsched.scheduler import crowd_forecast
from wheelsched.scheduler.schedules import early_occurrence_decisions

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
QUEUES, JOBS_PER_QUEUE = [f"q{number}" for number in range(12)], 5


@pytest.fixture(autouse=True)
def small_crowds(monkeypatch):
    monkeypatch.setattr(crowd_forecast, "CROWD_MIN", 3)
    monkeypatch.setattr(early_occurrence_decisions, "CROWD_MIN", 3)


@pytest.fixture
def claimed_on_fire(monkeypatch):
    """Collect the ids of the jobs that are claimed in an entry that fires."""
    job_ids, encode = set(), proposal_queue.encode_entry

    def record(entry, buffer):
        if any(type(command) is Fire for command in entry.commands):
            job_ids.update(job_id for command in entry.commands if type(command) is Claim for job_id, _ in command.jobs)
        return encode(entry, buffer)

    monkeypatch.setattr(proposal_queue, "encode_entry", record)
    return job_ids


async def test_small_tenants_are_claimed_as_they_fire_beside_a_large_one(claimed_on_fire):
    due_s = 2.3  # The virtual loop runs simultaneous timers in no particular order, so avoid those of the periodic tasks.
    async with open_calling(lambda *_: OK, claims=3) as calling:
        await calling.create(tenant="large", count=600, delay_s=due_s)
        small = [job_id for number in range(100) for job_id in await calling.create(tenant=f"t{number}", count=2, delay_s=due_s)]
        await asyncio.sleep(5)
        assert claimed_on_fire == set(small)
        assert len({made.job_id for made in calling.calls}) == len(calling.calls) == 800
        assert round(min(made.at_s for made in calling.calls), 6) >= due_s


@pytest.mark.parametrize(("limit", "expected"), [({}, 5), ({"max_concurrency": 1}, 0)])
async def test_runs_of_schedules_without_a_limit_are_claimed_as_they_fire(claimed_on_fire, limit, expected):
    async with open_calling(lambda *_: OK) as calling:
        open_api(node := calling.node)
        timing = {"every_s": 3_600, "anchor_at": format_instant((node.clock.wall_ms() // 1_000 + 10) * 1_000), **limit}
        template = {"queue": "q", "target": {"type": "http", "url": "http://a.example/"}}
        for number in range(5):
            await call(node, "PUT", f"/v1/schedules/s{number}", {"job_template": template, **timing})
        await asyncio.sleep(11)
        assert (len(claimed_on_fire), len(calling.calls)) == (expected, 5)


async def test_a_forecast_lists_the_calls_that_can_start_and_tenants_take_turns():
    async with open_calling(lambda *_: DOWN) as calling:
        open_api(node := calling.node)
        await calling.create("down", count=5)
        for queue, settings in {"limited": {"max_concurrency": 2}, "off": {"connect_when_due": True}, "paused": {}}.items():
            await call(node, "PUT", f"/v1/queues/{queue}", settings)
        await call(node, "POST", "/v1/queues/paused:pause", {})
        for name in ("usual", "limited", "off", "paused", "down"):
            await calling.create(name, queue=name, count=20, delay_s=15)
        await calling.create("flexible", delay_s=15, window_s=1)
        of_keys = {"ordered": {"ordered_keys": True}, "pairs": {"max_concurrency_per_key": 2}, "spaced": {"rate_per_key_per_s": 0.5}}
        for queue, settings in of_keys.items():
            await call(node, "PUT", f"/v1/queues/{queue}", settings)
            job = {"queue": queue, "delay_s": 15, "target": {"type": "http", "url": f"http://{queue}/"}}
            await call(node, "POST", "/v1/jobs:batch", {"jobs": [job | {"job_key": key} for key in "ab" * 5] + [job] * 3})
        await asyncio.sleep(7)
        (first,) = await node.dispatcher.forecast.wait_newer(0, 0)
        assert Counter((each.url, each.may_connect) for each in first.calls) == {
            ("http://usual/", True): 10,
            ("http://limited/", True): 2,
            ("http://off/", False): 10,
            ("http://ordered/", True): 2 + 3,
            ("http://pairs/", True): 4 + 3,
            ("http://spaced/", True): 2 + 3,
        }
        await calling.create(tenant="latecomer", delay_s=8)
        (second,) = await node.dispatcher.forecast.wait_newer(first.number, 8)
        assert {each.tenant for each in second.calls[:2]} == {"default", "latecomer"}


async def test_a_grown_window_adds_no_early_connections():
    async with open_calling(lambda *_: OK) as calling:
        await calling.create(count=150)
        await calling.create(count=150, delay_s=20)
        (crowd,) = await calling.node.dispatcher.forecast.wait_newer(0, 20)
        assert Counter(each.may_connect for each in crowd.calls) == {True: 10, False: 140}


@pytest.mark.parametrize("processes", [1, 2])
async def test_all_executors_together_connect_ahead_within_a_queue_s_limit(processes):
    async with open_test_cluster(executor={"processes": processes}) as cluster:
        await cluster.call(1, "PUT", "/v1/queues/q", {"max_concurrency": 20})
        job = {
            "queue": "q",
            "run_at": format_instant(cluster.face(1).clock.wall_ms() + 6_000),
            "target": {"type": "http", "url": "https://a.example/"},
        }
        await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [job | {"idempotency_key": str(number)} for number in range(150)]})
        await asyncio.sleep(5)
        crowds = [crowd for node in cluster.nodes for crowd in cluster.face(node).dispatcher.forecast.crowds.values()]
        assert len(crowds) > 1
        assert 15 <= processes * sum(each.may_connect for crowd in crowds for each in crowd.calls) <= 20


async def test_a_forecast_follows_a_new_rewrite_within_a_second():
    async with open_calling(lambda *_: OK) as calling:
        open_api(node := calling.node)
        await calling.create("old.example", count=5, delay_s=15)
        (first,) = await node.dispatcher.forecast.wait_newer(0, 15)
        rule = {"from": "http://old.example", "to": "https://new.example", "secret_headers": {"authorization": "api"}}
        await call(node, "PUT", "/v1/queues/q", {"callback_rewrites": [rule]})
        (second,) = await node.dispatcher.forecast.wait_newer(first.number, 1.1)
        assert {(each.url, each.secret) for each in second.calls} == {("https://new.example/", "api")}


async def test_the_extra_claims_for_a_crowd_take_no_flexible_job():
    async with open_calling(lambda *_: OK, claims=0) as calling:
        await calling.create(window_s=1)
        precise = await calling.create(delay_s=2)
        jobs = await calling.service.claim(jobs_max=10, wait_ms=5_000, worker="executor", precise_only=True)
        assert [job.state.job_id for job in jobs] == precise


async def test_a_claim_for_precise_jobs_lets_no_flexible_job_miss_its_start_deadline():
    async with open_calling(lambda *_: OK, claims=0) as calling:
        urgent = await calling.create(window_s=1, start_deadline_ms=2_000)
        jobs = await calling.service.claim(jobs_max=10, wait_ms=5_000, worker="executor", precise_only=True)
        assert [job.state.job_id for job in jobs] == urgent


async def test_steady_traffic_is_no_crowd():
    async with open_calling(lambda *_: OK) as calling:
        for second in range(1, 40):
            await calling.create(count=5, delay_s=second)
        await asyncio.sleep(20)
        assert not await calling.node.dispatcher.forecast.wait_newer(0, 5)


@pytest.mark.parametrize(("ago_ms", "late_s"), [(300, 0.7), (None, 0)])
async def test_a_callback_is_late_until_its_request_is_sent(ago_ms, late_s):
    async with open_calling(lambda *_: OK, claims=0) as calling:
        dispatcher = calling.node.dispatcher
        await calling.create()
        (job,) = await calling.service.claim(jobs_max=1, wait_ms=1_000, worker="executor")
        await asyncio.sleep(1)
        if ago_ms is not None:
            dispatcher.callbacks.on_sent(job.state.job_id, job.state.fencing, ago_ms)
        dispatcher.callbacks.end(job.state.job_id, job.state.fencing)
        lateness = dispatcher.queues.get("default", "q").activity.lateness
        assert len(lateness) == 1
        assert lateness.quantiles(calling.node.clock.wall_ms())[0] == pytest.approx(late_s, abs=0.01)


class Crowd:
    """One worker for each queue, spread over three nodes. `responses` has the time and the jobs of each poll that got any."""

    def __init__(self, cluster):
        self.cluster, self.responses, self.workers, self.job_ids = cluster, [], {}, []
        self.due_ms = (cluster.true_ms() // 1_000 + 5) * 1_000

    @property
    def started(self):
        return [job for _, jobs in self.responses for job in jobs]

    async def sleep_until(self, offset_ms):
        await asyncio.sleep((self.due_ms + offset_ms - self.cluster.true_ms()) / 1_000)

    def start_worker(self, queue, **options):
        self.workers[queue] = asyncio.create_task(self._work(queue, {"max": 10, "wait_s": 20, "lease_s": 2, "worker": queue} | options))

    async def _work(self, queue, options):
        jobs = []
        while True:
            nodes = self.cluster.up()
            body = options | {"completions": [{"token": job["lease_token"], "outcome": "succeeded"} for job in jobs]}
            with suppress(WheelschedError, Gone):
                claim = partial(call, method="POST", path=f"/v1/queues/{queue}:claim", body=body)
                if jobs := (await nodes[QUEUES.index(queue) % len(nodes)].call(claim))["jobs"]:
                    assert len(jobs) <= options["max"]
                    self.responses.append((self.cluster.true_ms(), jobs))
                continue
            await asyncio.sleep(0.1)

    def check_each_started_once(self):
        assert sorted((job["job_id"], job["attempt"]) for job in self.started) == sorted((job_id, 1) for job_id in self.job_ids)


@asynccontextmanager
async def open_crowd(**options):
    async with open_test_cluster(latency_ms=2) as cluster:
        assert len({cluster.leader_of(group) for group in range(4)}) > 1
        crowd = Crowd(cluster)
        for number, queue in enumerate(QUEUES * JOBS_PER_QUEUE):
            body = {"queue": queue, "run_at": format_instant(crowd.due_ms)}
            crowd.job_ids.append((await cluster.call(1, "POST", "/v1/jobs", body, **{"Idempotency-Key": f"k{number}"}))["job_id"])
        for queue in QUEUES:
            crowd.start_worker(queue, **options)
        try:
            yield crowd
            assert min(at_ms for at_ms, _ in crowd.responses) >= crowd.due_ms
            assert not [worker.exception() for worker in crowd.workers.values() if worker.done()]
        finally:
            for worker in crowd.workers.values():
                worker.cancel()


@pytest.mark.parametrize("wait_s", [20, 0.23], ids=["one poll", "renewed polls"])
async def test_a_worker_gets_its_jobs_from_all_leaders(wait_s):
    async with open_crowd(wait_s=wait_s) as crowd:
        await crowd.sleep_until(1_000)
        crowd.check_each_started_once()


async def test_leaders_hand_out_no_more_than_a_poll_can_take():
    async with open_crowd(max=2) as crowd:
        await crowd.sleep_until(1_000)
        crowd.check_each_started_once()


@pytest.mark.parametrize("offset_ms", [-450, -100])
async def test_changes_in_the_last_half_second_take_effect(offset_ms):
    async with open_crowd() as crowd:
        cancelled, postponed, edited, *_ = crowd.job_ids
        await crowd.sleep_until(offset_ms)
        await crowd.cluster.call(1, "DELETE", f"/v1/jobs/{cancelled}")
        await crowd.cluster.call(2, "PATCH", f"/v1/jobs/{postponed}", {"delay_s": 3_600})
        await crowd.cluster.call(3, "PATCH", f"/v1/jobs/{edited}", {"payload": "new"})
        await crowd.cluster.call(1, "POST", "/v1/queues/q3:pause", {})
        await crowd.sleep_until(1_000)
        crowd.job_ids = set(crowd.job_ids) - {cancelled, postponed, *crowd.job_ids[3 :: len(QUEUES)]}
        crowd.check_each_started_once()
        assert [job["payload"] for job in crowd.started if job["job_id"] == edited] == ["new"]


async def test_a_poll_may_take_another_job_or_leave_without_costing_an_attempt():
    async with open_crowd() as crowd:
        await crowd.sleep_until(-200)
        crowd.workers["q0"].cancel()
        other = await crowd.cluster.call(1, "POST", "/v1/jobs", {"queue": "q1"})
        await crowd.sleep_until(-50)
        assert [job["job_id"] for job in crowd.responses.pop()[1]] == [other["job_id"]]
        await crowd.sleep_until(500)
        crowd.start_worker("q0", worker="another")
        await crowd.sleep_until(1_000)
        crowd.check_each_started_once()


async def test_a_repeated_delivery_costs_no_attempt(monkeypatch):
    request, methods = CallNetwork.request, set()

    async def faulty(network, sender, to, method, body, timeout_ms):
        if method == "deliver":
            methods.add(method)
            await request(network, sender, to, method, body, timeout_ms)
        return await request(network, sender, to, method, body, timeout_ms)

    monkeypatch.setattr(CallNetwork, "request", faulty)
    async with open_crowd() as crowd:
        await crowd.sleep_until(1_000)
        assert methods
        crowd.check_each_started_once()


@pytest.mark.parametrize("offset_ms", [-400, -100, 1, 3, 6])
@pytest.mark.parametrize("fault", ["crash", "stop"])
async def test_a_failover_around_the_instant_loses_no_job(offset_ms, fault):
    async with open_crowd() as crowd:
        await crowd.sleep_until(offset_ms)
        await getattr(crowd.cluster.nodes[crowd.cluster.leader_of(0)], fault)()
        await crowd.sleep_until(1_000)
        async with asyncio.timeout(60):
            while {job["job_id"] for job in crowd.started} != set(crowd.job_ids):  # noqa: ASYNC110  # virtual time
                await asyncio.sleep(0.5)
        if offset_ms < 0:
            crowd.check_each_started_once()
