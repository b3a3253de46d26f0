"""What a tenant may create, store and run, on all nodes together."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.harness import process
from tests.harness.callers import open_callers
from tests.harness.http import call, end
from tests.harness.socket_cluster import SocketCluster, cluster_of, in_memory
from wheelsched.core.errors import OutcomeUnknown, QuotaExceeded
from wheelsched.core.schemas import problem
from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import TIMER_BYTES
from wheelsched.model.tenants import TenantRow
from wheelsched.node import Node
from wheelsched.scheduler.claims import broker as claiming
from wheelsched.services.tenants.quotas import QuotaEnforcer

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

NAMES = ("n1", "n2", "n3")
JOB = {"queue": "mail"}


@pytest.fixture(autouse=True)
def _disks(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)


async def create(node: Node, size: int = 1, **headers: str) -> Any:
    if size == 1:
        return await call(node, "POST", "/v1/jobs", JOB, Wheelsched_Tenant="acme", **headers)
    return await call(node, "POST", "/v1/jobs:batch", {"jobs": [JOB] * size}, Wheelsched_Tenant="acme", **headers)


async def limit(cluster: SocketCluster, **limits: int) -> None:
    await call(cluster.nodes["n1"], "PUT", "/v1/tenants/acme", limits)


async def usage(node: Node) -> Any:
    return (await call(node, "GET", "/v1/tenants/acme"))["usage"]


async def post(node: Node, path: str, body: Any) -> Any:
    return await call(node, "POST", f"/v1/{path}", body, Wheelsched_Tenant="acme")


async def succeed(node: Node, job: Any, **told: Any) -> None:
    await post(node, f"attempts/{job['lease_token']}:complete", {"outcome": "succeeded", **told})


@pytest.mark.parametrize("size", [1, 10])
async def test_all_nodes_together_keep_a_rate(size: int) -> None:
    """All are called at once, as fast as they answer."""
    accepted = 0
    async with cluster_of(*NAMES) as cluster:
        await limit(cluster, creates_per_s=100)

        async def flood(node: Node) -> None:
            nonlocal accepted
            while True:
                try:
                    await create(node, size)
                    accepted += size
                except QuotaExceeded as error:
                    assert error.quota == "creates_per_s"
                    await asyncio.sleep(0.05)

        with pytest.raises(TimeoutError):
            async with asyncio.timeout(30):
                await asyncio.gather(*(flood(node) for node in cluster.nodes.values() for _ in range(4)))
    assert 2_850 <= accepted <= 3_150


async def test_a_large_call_is_let_in_whole_and_owed_for() -> None:
    async with cluster_of("n1") as cluster:
        await limit(cluster, creates_per_s=10)
        node = cluster.nodes["n1"]
        await create(node, 100)
        with pytest.raises(QuotaExceeded, match=r"is limited to 10 jobs per second \(creates_per_s\)"):
            await create(node)
        await asyncio.sleep(8.9)
        with pytest.raises(QuotaExceeded):
            await create(node)
        await asyncio.sleep(0.3)
        await create(node)


async def test_who_has_too_many_unfinished_jobs_creates_none() -> None:
    async with cluster_of(*NAMES) as cluster:
        await limit(cluster, max_pending=50)
        refused_at: dict[str, int] = {}
        for number, name in enumerate(itertools.cycle(NAMES)):
            if len(refused_at) == 3:
                break
            try:
                await create(cluster.nodes[name])
            except QuotaExceeded as error:
                assert error.quota == "max_pending"
                refused_at.setdefault(name, number)
            await asyncio.sleep(0.1)  # ten a second: what came in since the last count
        assert min(refused_at.values()) >= 50 and max(refused_at.values()) <= 50 + 15
        for job in (await call(cluster.nodes["n1"], "GET", "/v1/jobs", Wheelsched_Tenant="acme"))["jobs"]:
            await call(cluster.nodes["n1"], "DELETE", f"/v1/jobs/{job['job_id']}", Wheelsched_Tenant="acme")
        await asyncio.sleep(1)
        for node in cluster.nodes.values():
            await create(node)


async def test_what_a_key_made_is_answered_whatever_the_limits_say() -> None:
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await limit(cluster)
        keyed = {"jobs": [JOB | {"idempotency_key": str(number)} for number in range(3)]}
        made = await create(node, Idempotency_Key="0")
        await call(node, "POST", "/v1/jobs:batch", {"jobs": keyed["jobs"][1:]}, Wheelsched_Tenant="acme")
        await limit(cluster, creates_per_s=0)
        assert (await create(node, Idempotency_Key="0"))["job_id"] == made["job_id"]
        again = await call(node, "POST", "/v1/jobs:batch", {"jobs": keyed["jobs"][1:]}, Wheelsched_Tenant="acme")
        assert [result["status"] for result in again["results"]] == [200, 200]
        keyed["jobs"].append(JOB | {"idempotency_key": "new"})
        batch = call(node, "POST", "/v1/jobs:batch", keyed, Wheelsched_Tenant="acme")
        for refused in (create(node), create(node, Idempotency_Key="new"), batch):
            with pytest.raises(QuotaExceeded, match="creates_per_s is 0"):
                await refused
        await call(node, "POST", "/v1/jobs", JOB)  # another tenant's


async def test_runs_by_hand_count_and_occurrences_do_not() -> None:
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await limit(cluster)
        schedule = {"every_s": 60, "job_template": JOB}
        await call(node, "PUT", "/v1/schedules/tick", schedule, Wheelsched_Tenant="acme")
        await limit(cluster, creates_per_s=0)
        with pytest.raises(QuotaExceeded):
            await call(node, "POST", "/v1/schedules/tick/runs", Wheelsched_Tenant="acme")
        await asyncio.sleep(130)
        claimed = await call(node, "POST", "/v1/queues/mail:claim", {"max": 10}, Wheelsched_Tenant="acme")
        assert len(claimed["jobs"]) >= 2


async def test_nobody_is_refused_because_nobody_could_be_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster_of(*NAMES) as cluster:
        await limit(cluster, creates_per_s=100, max_pending=1_000)
        node = next(node for node in cluster.nodes.values() if not node.replicas.leads(META_GROUP))

        async def unanswered(*_arguments: Any, **_options: Any) -> Any:
            raise OutcomeUnknown("no answer")

        monkeypatch.setattr(node.leaders, "ask_node", unanswered)
        quotas: QuotaEnforcer = node.quotas
        for _ in range(34):  # its third of the rate
            await quotas.admit("acme", 1)
        with pytest.raises(QuotaExceeded):
            await quotas.admit("acme", 1)


async def test_whoever_hangs_up_leaves_the_others_an_answer() -> None:
    """One call asks for all that wait; its client may go at any moment."""
    async with cluster_of(*NAMES) as cluster:
        await limit(cluster, creates_per_s=1_000_000)
        node = next(node for node in cluster.nodes.values() if not node.replicas.leads(META_GROUP))
        calls = [asyncio.ensure_future(node.quotas.admit("acme", 1)) for _ in range(50)]
        for place in (0, 1, 7):
            await asyncio.sleep(0)
            calls[place].cancel()
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert sum(outcome is None for outcome in outcomes) >= 47


async def test_a_refusal_names_its_limit_at_a_node_that_passed_the_call_on() -> None:
    async with cluster_of(*NAMES) as cluster:
        await limit(cluster, max_pending=0)
        for node in cluster.nodes.values():
            with pytest.raises(QuotaExceeded) as refused:
                await post(node, "schedules/tick/runs", {})
            assert refused.value.quota == "max_pending"


async def test_claims_of_ready_jobs_are_under_way_until_they_are_answered() -> None:
    """Else a tenant with many workers has all their claims in one turn of the loop, and everybody waits for that."""
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await limit(cluster)
        await asyncio.gather(create(node, 1_000), create(node, 1_000))
        queue = node.dispatcher.queues.ensure("acme", "mail")
        claims = asyncio.gather(*(post(node, "queues/mail:claim", {"max": 100, "wait_s": 1}) for _ in range(20)))
        await asyncio.sleep(0)
        assert queue.reserved == 1_000
        await claims


async def test_a_limit_holds_where_every_count_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster_of("n1") as cluster:
        await limit(cluster, max_pending=1)
        node = cluster.nodes["n1"]
        stocks = node.quotas.usage.stocks

        async def slowly(tenants: list[str]) -> Any:
            await asyncio.sleep(0.5)
            return await stocks(tenants)

        monkeypatch.setattr(node.quotas.usage, "stocks", slowly)
        await create(node)
        await asyncio.sleep(0.5)
        with pytest.raises(QuotaExceeded):
            await create(node)


async def test_results_count_as_stored_until_they_are_purged() -> None:
    async with cluster_of(*NAMES) as cluster:
        await limit(cluster, max_stored_bytes=3_000)
        one, two, three = cluster.nodes.values()
        await call(one, "PUT", "/v1/queues/mail", {"retention_s": 60}, Wheelsched_Tenant="acme")
        await post(one, "jobs", JOB | {"payload": "x" * 2_000})
        (job,) = (await post(two, "queues/mail:claim", {"wait_s": 5}))["jobs"]
        assert await usage(three) == {"running": 1, "creates_per_s": 1, "pending": 1, "stored_bytes": pytest.approx(2_050, abs=50)}
        await succeed(two, job, result="y" * 1_000)
        with pytest.raises(QuotaExceeded, match=r"has 30\d\d bytes .* its limit is 3000 \(max_stored_bytes\)"):
            await create(three)
        await call(three, "POST", "/v1/jobs", JOB)  # another tenant's
        await asyncio.sleep(61 + one.settings.scheduler.purge_interval_s)
        assert set((await usage(three)).values()) == {0}
        await create(three)


async def test_a_tenant_that_stores_all_it_may_gets_no_larger_payload_and_no_new_schedule() -> None:
    schedule = {"every_s": 3_600, "job_template": JOB}
    async with cluster_of(*NAMES) as cluster:
        await limit(cluster, max_stored_bytes=1_000)
        acme = partial(call, cluster.nodes["n2"], Wheelsched_Tenant="acme")
        await acme("PUT", "/v1/schedules/old", schedule)
        job = "/v1/jobs/" + (await acme("POST", "/v1/jobs", JOB | {"delay_s": 600}))["job_id"]
        await acme("PATCH", job, {"payload": "x" * 2_000})
        await asyncio.sleep(1.5)  # a count is good for a second
        for refused in (("PATCH", job, {"payload": "x" * 2_001}), ("PUT", "/v1/schedules/new", schedule)):
            with pytest.raises(QuotaExceeded, match="max_stored_bytes"):
                await acme(*refused)
        await acme("PUT", "/v1/schedules/old", schedule | {"every_s": 60})
        await acme("PATCH", job, {"payload": "x" * 1_999, "delay_s": 60})


async def test_the_tasks_of_a_flow_count_as_creates() -> None:
    async with cluster_of(*NAMES) as cluster:
        await limit(cluster, creates_per_s=10)
        node = cluster.nodes["n2"]
        await post(node, "jobs", JOB | {"tasks": {f"t{number}": {} for number in range(50)}})
        with pytest.raises(QuotaExceeded, match="has just created 51"):
            await create(node)


async def test_no_job_is_moved_into_a_full_minute() -> None:
    async with cluster_of(*NAMES) as cluster:
        node = cluster.nodes["n2"]
        await node.tenants.put("acme", TenantRow(max_due_per_minute=160))
        acme = partial(call, node, Wheelsched_Tenant="acme")
        inside, outside = [await post(node, "jobs", JOB | {"delay_s": delay_s}) for delay_s in (600, 900)]
        await post(node, "jobs:batch", {"jobs": [JOB | {"run_at": inside["fire_at"]}] * 900})
        with pytest.raises(QuotaExceeded, match="160 jobs due in the minute"):
            await acme("PATCH", f"/v1/jobs/{outside['job_id']}", {"run_at": inside["fire_at"]})
        assert await acme("GET", f"/v1/jobs/{outside['job_id']}") == outside
        await acme("PATCH", f"/v1/jobs/{inside['job_id']}", {"run_at": inside["fire_at"][:17] + "30Z"})
        await acme("PATCH", f"/v1/jobs/{outside['job_id']}", {"delay_s": 1_200})


async def test_a_full_minute_refuses_single_items_and_no_other_minute() -> None:
    async with cluster_of(*NAMES) as cluster:
        node = cluster.nodes["n2"]
        await node.tenants.put("acme", TenantRow(max_due_per_minute=160))  # less than a call may set
        first = await call(node, "POST", "/v1/jobs", JOB | {"delay_s": 600}, Wheelsched_Tenant="acme", Idempotency_Key="k")
        due = JOB | {"run_at": first["fire_at"]}
        results = (await post(node, "jobs:batch", {"jobs": [due] * 900 + [JOB]}))["results"]
        assert Counter(result["status"] for result in results[:-1]) == {201: 175, 429: 725} and results[-1]["status"] == 201
        assert results[-2]["problem"]["quota"] == "max_due_per_minute"
        with pytest.raises(QuotaExceeded, match=rf"160 jobs due in the minute starting {first['fire_at'][:17]}00.*window_s"):
            await post(node, "jobs", due)
        assert not problem.headers(node.quotas.minute_is_full("acme", "")), "waiting does not help"
        await call(node, "POST", "/v1/jobs", JOB | {"delay_s": 600}, Wheelsched_Tenant="acme", Idempotency_Key="k")


async def test_manual_runs_count_towards_their_minute() -> None:
    async with cluster_of(*NAMES) as cluster:
        node = cluster.nodes["n2"]
        await node.tenants.put("acme", TenantRow(max_due_per_minute=16))
        acme = partial(call, node, Wheelsched_Tenant="acme")
        await acme("PUT", "/v1/schedules/s", {"job_template": JOB})
        later = await acme("POST", "/v1/schedules/s/runs", {"delay_s": 1_200})
        first = await acme("POST", "/v1/schedules/s/runs", {"delay_s": 600}, Idempotency_Key="k")
        due = {"run_at": first["fire_at"]}
        for _ in range(node.quotas.minute_max("acme") - 1):
            await acme("POST", "/v1/schedules/s/runs", due)
        for method, path in (("POST", "/v1/schedules/s/runs"), ("PATCH", f"/v1/jobs/{later['job_id']}")):
            with pytest.raises(QuotaExceeded, match="16 jobs due in the minute"):
                await acme(method, path, due)
        assert await acme("POST", "/v1/schedules/s/runs", {"delay_s": 600}, Idempotency_Key="k") == first


@pytest.mark.parametrize("names", [NAMES[:1], NAMES])
async def test_queues_take_turns_under_their_tenant_s_cap(names: tuple[str, ...]) -> None:
    """Each has more jobs than are worked off here: `a` has a cap of its own too, and those of `c` and `d` are callbacks."""
    running = most = 0
    done = Counter(dict.fromkeys("abcd", 0))

    async def hold(count: int) -> None:
        nonlocal running, most
        running += count
        most = max(most, running)
        await asyncio.sleep(0.1)
        running -= count

    async def work(node: Node, queue: str) -> None:
        while min(done.values()) < 5:
            jobs = (await post(node, f"queues/{queue}:claim", {"max": 10, "wait_s": 1}))["jobs"]
            await hold(len(jobs))
            for job in jobs:
                await succeed(node, job)
                done[queue] += 1

    async def make_calls(node: Node) -> None:
        while min(done.values()) < 5:
            jobs = await node.dispatcher.callbacks.claim(jobs_max=100, wait_ms=1_000, worker="executor")
            await hold(len(jobs))
            for job in jobs:
                node.dispatcher.callbacks.end(job.state.job_id, job.state.fencing)
                await end(node, job)
                done[job.state.queue] += 1

    async with cluster_of(*names) as cluster, asyncio.timeout(60):
        await limit(cluster, max_concurrency=3)
        nodes = list(cluster.nodes.values())
        await call(nodes[0], "PUT", "/v1/queues/a", {"max_concurrency": 2}, Wheelsched_Tenant="acme")
        target = {"target": {"type": "http", "url": "http://a.example/"}}
        await post(nodes[0], "jobs:batch", {"jobs": [{"queue": queue} | (target if queue > "b" else {}) for queue in "abcd" * 200]})
        await asyncio.gather(*(work(node, queue) for node in nodes for queue in "aabb"), *map(make_calls, nodes))
    assert most == 3 and max(done.values()) < 100


async def test_a_cap_counts_what_ran_before_it_and_who_waits_is_served_when_it_goes() -> None:
    async with cluster_of(*NAMES) as cluster:
        node = cluster.nodes["n2"]
        await limit(cluster)
        await create(node, 4)
        await post(node, "queues/mail:claim", {"wait_s": 5})
        for before, after in ((1, {"max_concurrency": 2}), (0, {})):
            await limit(cluster, max_concurrency=before)
            waiting = asyncio.ensure_future(post(node, "queues/mail:claim", {"wait_s": 5}))
            await asyncio.sleep(2)
            assert not waiting.done()
            await limit(cluster, **after)
            assert len((await waiting)["jobs"]) == 1


async def test_a_count_ages_by_a_virtual_clock_too(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as api:
        await api.ok("PUT", "/v1/tenants/default", {"max_pending": 1})
        await api.ok("POST", "/v1/jobs", JOB)
        await api.ok("POST", "/v1/clock:advance", {"by_s": 1})
        assert (await api.call("POST", "/v1/jobs", JOB)).status == 429


async def test_what_waits_behind_a_cap_is_not_looked_at_and_delays_no_other_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    looked_at, find = 0, claiming.find

    def counted(store: Any, job_cache: Any, taken: Any, group_count: int) -> Any:
        nonlocal looked_at
        looked_at += sum(len(records) for _, records in taken) // TIMER_BYTES
        return find(store, job_cache, taken, group_count)

    monkeypatch.setattr(claiming, "find", counted)
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await limit(cluster, max_concurrency=2)
        for _ in range(process.size("HELD_BACK_JOBS", 2_000) // 1_000):
            await create(node, 1_000)
        for _ in range(10):
            held = (await post(node, "queues/mail:claim", {"max": 100, "wait_s": 1}))["jobs"]
            await call(node, "POST", "/v1/jobs", JOB | {"delay_s": 0.1})
            assert (await call(node, "POST", "/v1/queues/mail:claim", {"wait_s": 0.15}))["jobs"]
            for job in held:
                await succeed(node, job)
    assert 10 * (2 + 1) <= looked_at <= 10 * (2 + 2), "a job with a head start may be looked at twice"


HOUR = {"from": "2025-01-01T00:00:00Z", "to": "2025-01-01T01:00:00Z"}
MINUTELY = {"cron": "* * * * *", "job_template": JOB}
FLOW = {"job_template": JOB | {"tasks": {f"t{number}": {} for number in range(20)}}}


@pytest.mark.parametrize("quota", ["creates_per_s", "max_pending"])
async def test_a_stopped_tenant_can_change_its_schedules_but_neither_add_nor_backfill_one(quota: str) -> None:
    async with cluster_of("n1") as cluster:
        ask = partial(call, cluster.nodes["n1"], Wheelsched_Tenant="acme")
        await limit(cluster)
        await ask("PUT", "/v1/schedules/old", MINUTELY)
        await limit(cluster, **{quota: 0})
        await ask("PUT", "/v1/schedules/old", MINUTELY | {"cron": "*/2 * * * *"})
        assert (await ask("POST", "/v1/schedules/old:backfill", HOUR | {"dry_run": True}))["created"] == 30
        for request in (("PUT", "/v1/schedules/new", MINUTELY), ("POST", "/v1/schedules/old:backfill", HOUR)):
            with pytest.raises(QuotaExceeded, match=quota):
                await ask(*request)


@pytest.mark.parametrize(
    ("schedule", "action", "body", "count"),
    [(MINUTELY, ":backfill", HOUR, 60), (FLOW, "/runs", {}, 21), (FLOW | {"cron": "*/30 * * * *"}, ":backfill", HOUR, 42)],
)
async def test_backfills_and_manual_runs_count_every_job_and_task(schedule: Any, action: str, body: Any, count: int) -> None:
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await limit(cluster, creates_per_s=1)
        await call(node, "PUT", "/v1/schedules/s", schedule, Wheelsched_Tenant="acme")
        await call(node, "POST", f"/v1/schedules/s{action}", body, Wheelsched_Tenant="acme")
        await asyncio.sleep(count - 0.5)
        with pytest.raises(QuotaExceeded):
            await create(node)
        await asyncio.sleep(1)
        await create(node)


@pytest.mark.parametrize(("round_trip_s", "least", "most"), [(0.25, 40, 60), (60, 30, 70)], ids=["distant", "silent"])
async def test_the_rate_holds_if_the_node_with_the_bucket_answers_late(
    monkeypatch: pytest.MonkeyPatch, round_trip_s: float, least: int, most: int
) -> None:
    """Two other nodes create for four seconds at a rate of 10, which allows 50."""
    async with cluster_of(*NAMES) as cluster:
        await limit(cluster, creates_per_s=10)
        others = [node for node in cluster.nodes.values() if not node.replicas.leads(META_GROUP)]
        taken = 0

        async def slowly(ask_node: Any, node: int, call: Any, *arguments: Any, timeout_ms: int = 10_000) -> Any:
            if call.name == "take_creates":
                await asyncio.sleep(min(round_trip_s, timeout_ms / 1000))
                if round_trip_s * 1000 > timeout_ms:
                    raise OutcomeUnknown("no answer")
            return await ask_node(node, call, *arguments, timeout_ms=timeout_ms)

        async def flood(node: Node) -> None:
            nonlocal taken
            while loop.time() < end_s:
                with suppress(QuotaExceeded):
                    await node.quotas.admit("acme", 1)
                    taken += 1

        for node in others:
            monkeypatch.setattr(node.leaders, "ask_node", partial(slowly, node.leaders.ask_node))
        loop = asyncio.get_running_loop()
        end_s = loop.time() + 4
        await asyncio.gather(*(flood(node) for node in others for _ in range(10)))
        assert least <= taken <= most
