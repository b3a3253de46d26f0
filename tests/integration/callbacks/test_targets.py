"""Callbacks meet their targets: whose turn it is, what waits aside and for how long, and what a dead endpoint costs. On virtual time."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Sequence

import pytest
from msgspec.structs import replace

from tests.harness.calling import DOWN, FAILS, GONE, HANGS, OK, Answer, on_virtual_loop, open_calling
from tests.harness.http import call as ask
from tests.harness.http import open_api
from tests.harness.process import size
from wheelsched.cluster.replication import proposal_queue
from wheelsched.core.errors import Unavailable
from wheelsched.core.schemas.callbacks import CallbackUrlOrigin
from wheelsched.model.commands import Cancel, Claim, Reply
from wheelsched.model.rows import CALLBACK_INDEX_BASE, TIMER, ClaimedJob, QueueSettings
from wheelsched.model.states import Outcome, Status
from wheelsched.model.tenants import TenantRow
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.pacer import pacing
from wheelsched.scheduler.callbacks import callback_targets, circuit_breaker, parked_callbacks, target_state
from wheelsched.scheduler.callbacks.callback_queue import CONTENDED_JOBS_MAX
from wheelsched.scheduler.callbacks.circuit_breaker import BreakerState, CircuitBreakerCallOutcome
from wheelsched.scheduler.parking.parked_jobs import LimitBlockedJobs, ReadyQueueRef
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.services.callbacks.executor_handoff import CallbackResult

pytestmark = pytest.mark.slow


def test_callbacks_are_called_and_tasks_are_left_to_workers() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: OK) as calling:
            callbacks = await calling.create(count=200)
            tasks = await calling.create(count=200, task=True)
            await asyncio.sleep(10)
            assert await calling.statuses(callbacks) == {"SUCCEEDED": 200}
            assert await calling.statuses(tasks) == {"QUEUED": 200}
            claimed = await calling.node.claim("default", ["q"], jobs_max=100, lease_ms=None, wait_ms=0, worker="w")
            assert {job.state.job_id for job in claimed} <= set(tasks)
            assert len(claimed) == 100
            assert sorted(call.job_id for call in calling.calls) == sorted(callbacks)

    on_virtual_loop(story())


def test_the_tasks_of_a_flow_may_be_callbacks() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: OK) as calling:
            open_api(calling.node)
            task = {"target": {"type": "http", "url": "http://a.example/"}}
            made = await ask(calling.node, "POST", "/v1/jobs", {"queue": "q", "tasks": {"a": task, "b": task | {"after": ["a"]}}})
            await asyncio.sleep(10)
            flow = await ask(calling.node, "GET", f"/v1/jobs/{made['job_id']}")
            assert flow["status"] == "SUCCEEDED"
            assert [f"job_{call.job_id.hex()}" for call in calling.calls] == [task["job_id"] for task in flow["tasks"].values()]

    on_virtual_loop(story())


MINUTE_S = 60
# Hours and the default retries go so many times as fast: all six attempts in three seconds.
HASTE = size("OUTAGE_HASTE", 100)
HOUR_S = 3_600 // HASTE
QUICK = {"initial_backoff_ms": 10_000 // HASTE, "max_backoff_ms": 600_000 // HASTE}


def test_an_endpoint_that_is_down_for_two_minutes_costs_ten_attempts_and_a_few_probes() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN if now < 2 * MINUTE_S else OK) as calling:
            jobs = await calling.create(count=5_000)
            await asyncio.sleep(2 * MINUTE_S)
            failed = len(calling.calls)
            assert 10 < failed <= 22
            assert calling.target().breaker.state is not BreakerState.CLOSED
            assert (await calling.statuses(jobs)).keys() <= {"QUEUED", "RETRYING"}
            view = await calling.node.queues.view("default", "q")
            assert view is not None
            assert view.oldest_ready_age_s == 2 * MINUTE_S
            assert await calling.node.dispatcher.audit.sweep() == 0
            await asyncio.sleep(MINUTE_S)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 5_000}
            good = [call for call in calling.calls if call.answer is OK]
            assert good[0].at_s <= 2 * MINUTE_S + 15.1
            assert len(good) == 5_000
            # Attempts that count are the ten that opened it: no job has had more than one, and its probes are none.
            assert sum(call.attempt == 2 for call in good) == 10
            assert {call.attempt for call in good} == {1, 2}

    on_virtual_loop(story())


def test_calls_to_one_that_came_back_begin_with_ten_and_double_at_most() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN if now < 5 else OK) as calling:
            await calling.create(count=2_000)
            await asyncio.sleep(MINUTE_S)
            first_s = next(call.at_s for call in calling.calls if call.answer is OK)
            begun = [sum(turn <= (call.at_s - first_s) * 10 + 0.01 < turn + 1 for call in calling.calls) for turn in range(1, 8)]
            assert begun[0] == 10
            assert all(later <= 2 * earlier for earlier, later in itertools.pairwise(begun)), begun
            assert begun[4] > 100

    on_virtual_loop(story())


def test_an_outage_many_times_as_long_as_all_retries_kills_no_job() -> None:
    """Seen elsewhere: all attempts spent in the first minute of a three-hour outage."""

    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN if now < 3 * HOUR_S else OK) as calling:
            jobs = await calling.create(count=300, **QUICK)
            await asyncio.sleep(4 * HOUR_S)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 300}

    on_virtual_loop(story())


@pytest.mark.parametrize("failure", [DOWN, FAILS], ids=["down", "fails"])
def test_after_a_day_of_failures_every_job_ends(monkeypatch: pytest.MonkeyPatch, failure: Answer) -> None:
    day_s = MINUTE_S if HASTE > 1 else circuit_breaker.FAILING_AFTER_MS // 1_000
    monkeypatch.setattr(circuit_breaker, "FAILING_AFTER_MS", day_s * 1_000)

    async def story() -> None:
        async with open_calling(lambda host, job, now: failure) as calling:
            jobs = await calling.create(count=300, **QUICK)
            await asyncio.sleep(day_s - 1)
            assert (await calling.statuses(jobs)).keys() <= {"QUEUED", "RETRYING"}
            await asyncio.sleep(max(HOUR_S, MINUTE_S))
            assert await calling.statuses(jobs) == {"DEAD": 300}
            assert calling.target().breaker.state is BreakerState.FAILING

    on_virtual_loop(story())


def test_jobs_that_break_their_receiver_keep_the_others_waiting_for_a_moment_only() -> None:
    async def story() -> None:
        bad: set[bytes] = set()
        async with open_calling(lambda host, job, now: FAILS if job in bad else OK) as calling:
            poison = await calling.create(count=10, priority="critical", delay_s=1)
            bad.update(poison)
            jobs = await calling.create(count=1_000, delay_s=1)
            await asyncio.sleep(MINUTE_S)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 1_000}

    on_virtual_loop(story())


def test_a_probe_that_is_reported_again_is_no_attempt_either(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group without a leader takes no report; the executor repeats it."""

    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN) as calling:
            complete = calling.service.complete_many

            async def refuse(_commands: object) -> None:
                raise Unavailable("nobody leads")

            async def complete_at_the_second_try(ends: Sequence[CallbackResult]) -> list[Reply]:
                with monkeypatch.context() as patch, pytest.raises(Unavailable):
                    patch.setattr(calling.node, "propose_many", refuse)
                    await complete(ends)
                return await complete(ends)

            monkeypatch.setattr(calling.service, "complete_many", complete_at_the_second_try)
            jobs = await calling.create(count=30)
            await asyncio.sleep(MINUTE_S)
            assert len(calling.calls) > 12
            assert sum([(await calling.job(job)).state.attempt for job in jobs]) == 10

    on_virtual_loop(story())


def test_an_executor_that_dies_while_the_log_is_full_holds_no_place_and_its_jobs_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: HANGS if now < 0.5 else OK) as calling:
            jobs = await calling.create(count=10, initial_backoff_ms=100)
            await asyncio.sleep(1)
            with monkeypatch.context() as patch:
                patch.setattr(proposal_queue, "INBOX_COMMANDS_MAX", 0)
                assert calling.service.end_all() == 10
            assert calling.node.dispatcher.callbacks.targets.in_flight == 0
            await asyncio.sleep(10)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 10}

    on_virtual_loop(story())


def test_a_reset_calls_at_once() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN if now < 40 else OK) as calling:
            jobs = await calling.create(count=100)
            await asyncio.sleep(41)
            assert calling.target().breaker.state is BreakerState.OPEN
            assert not calling.node.dispatcher.callbacks.reset("default", "http://b.example:80")
            assert calling.node.dispatcher.callbacks.reset("default", "http://a.example:80")
            await asyncio.sleep(2)
            assert "QUEUED" not in await calling.statuses(jobs)

    on_virtual_loop(story())


def test_a_refusal_is_no_failure_of_the_endpoint() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: GONE) as calling:
            jobs = await calling.create(count=100)
            await asyncio.sleep(5)
            assert await calling.statuses(jobs) == {"DEAD": 100}
            assert calling.target().breaker.state is BreakerState.CLOSED

    on_virtual_loop(story())


def test_endpoints_that_hang_leave_places_to_whoever_comes_next() -> None:
    """Once a target has grown its window, one alone gets a third of the places, and its tenant half, however many hang."""

    async def story() -> None:
        slow = Answer(1_000, CircuitBreakerCallOutcome.SUCCESS, Outcome.SUCCEEDED)
        async with open_calling(lambda host, job, now: OK if now < 60 or host == "fast.example" else slow) as calling:
            for number in range(4):
                await calling.create(f"{number}.example", count=1_400, timeout_ms=10_000_000)
            await asyncio.sleep(60)
            assert not calling.in_flight
            await calling.create("0.example", count=1_400, timeout_ms=10_000_000)
            await asyncio.sleep(1)
            assert calling.target("0.example").in_flight == 1_334  # a third of 4,000
            for number in range(1, 4):
                await calling.create(f"{number}.example", count=1_400, timeout_ms=10_000_000)
            await asyncio.sleep(1)
            assert 1_950 <= calling.in_flight <= 2_000  # half
            fast = await calling.create("fast.example", count=5, tenant="other")
            await asyncio.sleep(0.2)
            assert await calling.statuses(fast, "other") == {"SUCCEEDED": 5}

    on_virtual_loop(story())


def test_a_tenant_whose_endpoints_hang_holds_up_nobody() -> None:
    """Seen elsewhere: one slow receiver holds up the others."""

    async def story() -> None:
        async with open_calling(lambda host, job, now: OK if host == "fast.example" else HANGS) as calling:
            await calling.create("dead.example", count=5_000, tenant="a")
            for number in range(50):
                await calling.create(f"{number}.example", count=100, tenant="a")
            made = []
            for _ in range(300):
                made += [(calling.now_s, tenant, (await calling.create("fast.example", tenant=tenant))[0]) for tenant in ("a", "b")]
                await asyncio.sleep(0.1)
            await asyncio.sleep(1)
            ended = {call.job_id: call.ended_s for call in calling.calls}
            late = {tenant: sorted(ended[job] - at_s for at_s, of, job in made if of == tenant) for tenant in ("a", "b")}
            assert late["a"][-3] < 1
            assert late["b"][-3] < 0.2

    on_virtual_loop(story())


def test_hundreds_of_hosts_that_hang_leave_places_to_those_that_answer() -> None:
    """Each is given ten calls before it is known to fail: together that is more than there are places."""

    async def story() -> None:
        async with open_calling(lambda host, job, now: OK if host == "fast.example" else HANGS) as calling:
            await calling.create("fast.example")
            await asyncio.sleep(1)
            for number in range(300):
                await calling.create(f"{number}.example", count=20)
            made = []
            for _ in range(400):
                made.append((calling.now_s, (await calling.create("fast.example"))[0]))
                await asyncio.sleep(0.1)
            await asyncio.sleep(1)
            ended = {call.job_id: call.ended_s for call in calling.calls}
            assert sorted(ended.get(job, 1_000) - at_s for at_s, job in made)[-4] < 1
            assert len(calling.calls) > 1_334 + 400

    on_virtual_loop(story())


@pytest.mark.parametrize(("answer", "has_company", "is_paced"), [(HANGS, True, True), (HANGS, False, False), (OK, True, False)])
def test_calls_that_nobody_answers_begin_at_a_pace_while_others_call_too(answer: Answer, has_company: bool, is_paced: bool) -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: answer) as calling:
            await calling.create(tenant="b" if has_company else "a")
            await asyncio.gather(*(calling.create(f"{number}.example", tenant="a") for number in range(600)))
            await asyncio.sleep(35)
            last_s = sorted(call.at_s for call in calling.calls)[600]
            assert 1.5 < last_s < 2.5 if is_paced else last_s < 0.5

    on_virtual_loop(story())


def test_new_hosts_do_not_wait_behind_another_tenant_s_that_hang() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: OK if host.startswith("good") else HANGS) as calling:
            await asyncio.gather(*(calling.create(f"{number}.example", tenant="a") for number in range(3_000)))
            await asyncio.sleep(4)
            made = await asyncio.gather(*(calling.create(f"good{number}.example", tenant="b") for number in range(60)))
            await asyncio.sleep(1)
            assert await calling.statuses([job for (job,) in made], "b") == {"SUCCEEDED": 60}

    on_virtual_loop(story())


def test_parking_a_dead_endpoints_jobs_leaves_room_for_a_job_that_is_about_to_start() -> None:
    async def story() -> None:
        waiting = {}

        def answer(host: str, _job: bytes, _now: float) -> Answer:
            waiting[host] = calling.node.dispatcher.callbacks.targets.statistics()[0]
            return HANGS

        async with open_calling(answer) as calling:
            with pacing(calling.node.dispatcher.firing.background_share, asyncio.get_running_loop().time):
                await calling.create("fast.example", tenant="b", delay_s=0.001)
                await calling.create("dead.example", tenant="a", count=2_000)
                await asyncio.sleep(0.1)
            assert waiting["fast.example"] < 200
            assert calling.target("dead.example", "a").parked.count == 1_990

    on_virtual_loop(story())


def test_thousands_of_queues_that_may_have_nothing_called_hold_up_no_other_tenant() -> None:
    async def story() -> None:
        slow = Answer(1_000, CircuitBreakerCallOutcome.SUCCESS, Outcome.SUCCEEDED)
        async with open_calling(lambda host, job, now: OK if now < 60 or host == "fast.example" else slow) as calling:
            for _ in ("answered", "held"):
                for number in range(60):  # so many that they hold the last place there is for their tenant
                    await calling.create(f"{number}.example", count=1_400 if number < 4 else 1, tenant="a", timeout_ms=10_000_000)
                await asyncio.sleep(60)
            assert calling.node.dispatcher.callbacks.targets.tenant_capacity("a") == 0
            for number in range(2_000):
                await calling.create("0.example", tenant="a", queue=f"q{number}", timeout_ms=10_000_000)
            fast = await calling.create("fast.example", tenant="b")
            await asyncio.sleep(0.2)
            assert await calling.statuses(fast, "b") == {"SUCCEEDED": 1}

    on_virtual_loop(story())


@pytest.mark.parametrize("claims", [1, 2])
def test_a_dead_endpoint_s_jobs_are_not_all_looked_at_before_those_of_another_queue(claims: int) -> None:
    async def story() -> None:
        waiting = []

        def answer(host: str, _job: bytes, _now: float) -> Answer:
            if host == "fast.example":
                waiting.append(calling.node.dispatcher.callbacks.targets.statistics()[0])
            return OK if host == "fast.example" else HANGS

        async with open_calling(answer, claims=claims) as calling:
            for queue in ("q", "fast"):
                await calling.node.queues.pause("default", queue, True)
            await calling.create("dead.example", count=5_000)
            await asyncio.sleep(1)
            await calling.create("fast.example", count=5, queue="fast")
            for queue in ("fast", "q"):
                await calling.node.queues.pause("default", queue, False)
            await calling.create("fast.example", count=5, queue="fast")
            await asyncio.sleep(1)
            assert len(waiting) == 10
            assert max(waiting) < 1_000

    on_virtual_loop(story())


def test_precise_ones_come_first_then_priorities_by_weight_then_the_oldest() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: OK, places=1) as calling:
            await calling.node.queues.pause("default", "q", True)
            await calling.node.queues.pause("default", "p", True)
            flexible = await calling.create(count=3, window_s=1, priority="critical")
            await asyncio.sleep(2)
            late = await calling.create(count=3)
            await asyncio.sleep(0.1)
            later = await calling.create(count=3, queue="p")
            await calling.node.queues.pause("default", "p", False)
            await calling.node.queues.pause("default", "q", False)
            await asyncio.sleep(3)
            called = [call.job_id for call in calling.calls]
            # What was resumed first had its turn before the other was there.
            assert sorted(called[:6]) == sorted(late + later)
            assert sorted(called[6:]) == sorted(flexible)

    on_virtual_loop(story())


def test_the_callbacks_of_many_tenants_share_their_commands(monkeypatch) -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: OK) as calling:
            await calling.node.queues.put("t0", "q", QueueSettings(lease_ms=7_000))
            tenants = {(await calling.create(tenant=f"t{number}", delay_s=1))[0]: f"t{number}" for number in range(100)}
            propose_many, claims = calling.node.replicas.propose_many, []

            def counted(pairs, **options):
                claims.extend(command for _, command in pairs if isinstance(command, Claim))
                return propose_many(pairs, **options)

            monkeypatch.setattr(calling.node.replicas, "propose_many", counted)
            await asyncio.sleep(3)
            assert sorted(call.job_id for call in calling.calls) == sorted(tenants)
            assert len(claims) <= 2 * calling.node.group_count + 1
            assert [tenants[job_id] for claim in claims if claim.lease_ms == 7_000 for job_id, _ in claim.jobs] == ["t0"]

    on_virtual_loop(story())


def test_a_cap_holds_for_both_kinds_together_and_neither_starves() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: OK) as calling:
            await calling.node.queues.put("default", "q", QueueSettings(max_concurrency=3))
            callbacks = await calling.create(count=300)
            tasks = await calling.create(count=300, task=True)
            running_max = 0

            async def work() -> None:
                nonlocal running_max
                while jobs := await calling.node.claim("default", ["q"], jobs_max=1, lease_ms=None, wait_ms=5_000, worker="w"):
                    memory = calling.node.dispatcher.queues.ensure("default", "q")
                    running_max = max(running_max, memory.running)
                    await asyncio.sleep(0.1)
                    state = jobs[0].state
                    await calling.node.complete_many([(state.job_id, state.attempt, state.fencing, 2, b"", b"", -1)])

            workers = [asyncio.create_task(work()) for _ in range(5)]
            await asyncio.sleep(10)
            done = [(await calling.statuses(kind)).get("SUCCEEDED", 0) for kind in (callbacks, tasks)]
            assert sum(done) > 250
            assert min(done) > 90, done
            await asyncio.gather(*workers)
            assert running_max == 3
            assert await calling.statuses(callbacks + tasks) == {"SUCCEEDED": 600}

    on_virtual_loop(story())


def test_what_a_paused_queue_holds_back_does_not_keep_its_target_from_others() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN if now < 20 else OK) as calling:
            held = await calling.create(count=100, queue="held")
            await asyncio.sleep(5)
            await calling.node.queues.pause("default", "held", True)
            jobs = await calling.create(count=100, queue="free")
            await asyncio.sleep(60)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 100}
            assert "SUCCEEDED" not in await calling.statuses(held)
            await calling.node.queues.pause("default", "held", False)
            await asyncio.sleep(30)
            assert await calling.statuses(held) == {"SUCCEEDED": 100}

    on_virtual_loop(story())


@pytest.mark.parametrize("limit", [QueueSettings(max_concurrency=1), QueueSettings(rate_per_s=1.37)], ids=["concurrency", "rate"])
def test_jobs_resume_after_an_outage_although_another_host_keeps_their_queue_at_its_limit(limit: QueueSettings) -> None:
    slow = OK._replace(after_s=0.73)

    async def story() -> None:
        async with open_calling(lambda host, job, now: slow if host == "b.example" else DOWN if now < 8 else OK) as calling:
            await calling.node.queues.put("default", "q", limit)
            jobs = await calling.create(count=20, initial_backoff_ms=100)
            await asyncio.sleep(4)
            newer = await calling.create("b.example", count=200)
            await asyncio.sleep(36)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 20}
            assert "QUEUED" in await calling.statuses(newer)

    on_virtual_loop(story())


def test_a_full_queue_does_not_keep_its_target_from_other_queues() -> None:
    async def story() -> None:
        endless = OK._replace(after_s=600)
        async with open_calling(lambda host, job, now: endless if host == "b.example" else DOWN if now < 2 else OK) as calling:
            await calling.node.queues.put("default", "full", QueueSettings(max_concurrency=1))
            await calling.create(count=200, queue="full")
            await calling.create("b.example", queue="full", timeout_ms=700_000)
            await asyncio.sleep(5)
            jobs = await calling.create(count=200, queue="free")
            await asyncio.sleep(2)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 200}

    on_virtual_loop(story())


def test_jobs_that_were_cancelled_while_they_waited_keep_nobody_waiting() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN if now < 20 else OK) as calling:
            jobs = await calling.create(count=3_000)
            await asyncio.sleep(5)
            await calling.node.propose_many([Cancel(job_id, "default") for job_id in jobs[:2_900]])
            await asyncio.sleep(40)
            assert (await calling.statuses(jobs))["SUCCEEDED"] >= 100

    on_virtual_loop(story())


def test_tenants_share_places_by_weight() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: OK, places=8) as calling:
            await calling.node.tenants.put("heavy", TenantRow(weight=3))
            await calling.node.tenants.put("light", TenantRow(weight=1))
            jobs = {tenant: set(await calling.create(f"{tenant}.example", count=400, tenant=tenant)) for tenant in ("heavy", "light")}
            await asyncio.sleep(2)
            called = {tenant: sum(call.job_id in of for call in calling.calls) for tenant, of in jobs.items()}
            assert sum(called.values()) > 150
            assert 2.85 <= called["heavy"] / called["light"] <= 3.15, called

    on_virtual_loop(story())


@pytest.mark.parametrize("is_saturated", [False, True])
def test_a_saturated_node_claims_few_of_a_tenants_callbacks_at_a_time(monkeypatch, is_saturated: bool) -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: OK) as calling:
            await calling.node.tenants.put("other", TenantRow())
            monkeypatch.setattr(calling.node.replicas, "is_saturated", lambda: is_saturated)
            broker, sizes = calling.node.dispatcher.claims, []

            async def claim(reserved, worker, original=broker.claim_callbacks):
                sizes.append(len(jobs := await original(reserved, worker)))
                return jobs

            monkeypatch.setattr(broker, "claim_callbacks", claim)
            jobs = await calling.create(count=600)
            await asyncio.sleep(10)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 600}
            assert (max(sizes) <= CONTENDED_JOBS_MAX) == is_saturated

    on_virtual_loop(story())


def test_targets_that_nobody_calls_any_more_are_forgotten_well_or_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callback_targets, "KNOWN_MAX", 5)
    now_ms = 0
    known = callback_targets.CallbackTargetLimiter(4_000, lambda: now_ms)

    def call(number: int, endpoint: CircuitBreakerCallOutcome) -> None:
        held = known.begin("a", CallbackUrlOrigin(f"http://{number}.example:80", f"{number}.example"))
        assert held is not None
        known.end(held, endpoint)

    for number in range(10):
        call(number, CircuitBreakerCallOutcome.SUCCESS)
    for _ in range(circuit_breaker.FAILURES_MAX):
        call(10, CircuitBreakerCallOutcome.BUSY)
    known.sweep()
    assert [target.name for target in known] == [f"http://{number}.example:80" for number in range(6, 11)]
    now_ms = callback_targets.KNOWN_MS
    known.sweep()
    assert [target.breaker.state for target in known] == [BreakerState.OPEN]
    now_ms = circuit_breaker.FAILING_AFTER_MS
    known.sweep()
    assert not list(known)


@pytest.mark.parametrize(("pause_h", "concurrency"), [(1, 110), (24, 110), (26, 10)])
def test_an_hourly_or_daily_burst_to_a_healthy_host_skips_slow_start(pause_h: int, concurrency: int) -> None:
    now_ms = 0
    known = callback_targets.CallbackTargetLimiter(4_000, lambda: now_ms)
    origin = CallbackUrlOrigin("http://shop.example:80", "shop.example")
    for _ in range(100):
        known.end(known.begin("a", origin), CircuitBreakerCallOutcome.SUCCESS)
    now_ms = pause_h * 3_600_000
    known.sweep()
    assert sum(known.begin("a", origin) is not None for _ in range(200)) == concurrency


def test_jobs_that_wait_for_thousands_of_hosts_are_not_all_looked_at_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each second all were, and again for each that had been cancelled when somebody looked at their queue: the node stood still for a
    minute."""
    looks = 0
    first = LimitBlockedJobs.first

    def counted(parked: LimitBlockedJobs, place: ReadyQueueRef) -> tuple[int, int]:
        nonlocal looks
        looks += 1
        return first(parked, place)

    known = callback_targets.CallbackTargetLimiter(0, lambda: 0)
    queue = QueueState("a", "q", 0, VirtualClock(0), 100, {})
    for number in range(3 * callback_targets.SWEPT):
        origin = CallbackUrlOrigin(f"http://{number}.example:80", f"{number}.example")
        assert known.begin("a", origin) is None
        known.park("a", origin, ReadyQueueRef(queue, 0, CALLBACK_INDEX_BASE), TIMER.pack(10_000 - number, number, 1, 0))
    monkeypatch.setattr(LimitBlockedJobs, "first", counted)
    for _ in range(3):
        looks = 0
        known.sweep()
        known.unpark()
        assert looks <= callback_targets.SWEPT
    assert known.oldest_parked(queue, lambda lane, at: at[0]) == (10_001 - 3 * callback_targets.SWEPT, 0)
    looks = 0
    assert known.oldest_parked(queue, lambda lane, at: None) is None
    assert looks <= parked_callbacks.DROPPED
    assert known.has_parked(queue)
    assert known.statistics()[0] == 3 * callback_targets.SWEPT - 1
    known.forget_parked()
    assert not known.has_parked(queue)
    assert known.statistics()[0] == 0


@pytest.mark.parametrize("seed", range(3))
def test_claims_that_are_given_up_at_any_moment_keep_no_place_and_lose_no_job(seed: int) -> None:
    """Among jobs that are cancelled, queues that are paused and calls that fail."""

    async def story() -> None:
        rng = random.Random(seed)
        names = [(tenant, queue) for tenant in "ab" for queue in ("q", "r")]
        async with open_calling(lambda host, job, now: OK, places=0) as calling:
            node, service, known = calling.node, calling.service, calling.node.dispatcher.callbacks.targets
            jobs: list[tuple[str, bytes]] = []

            async def end(claimed: Sequence[ClaimedJob], *, failing: float) -> None:
                ends = []
                for state in [job.state for job in claimed]:
                    fails = rng.random() < failing
                    outcome, endpoint = (FAILS if fails else OK)[2], (FAILS if fails else OK)[1]
                    ends.append(
                        CallbackResult(state.job_id, state.attempt, state.fencing, int(outcome), b'"no"' * fails, b"", -1, endpoint)
                    )
                await service.complete_many(ends)

            for _ in range(200):
                tenant, queue = rng.choice(names)
                retries = {"max_attempts": 100, "initial_backoff_ms": 10, "max_backoff_ms": 10}
                made = await calling.create(f"{rng.randrange(4)}.example", count=rng.randrange(6), tenant=tenant, queue=queue, **retries)
                jobs += [(tenant, job) for job in made]
                claims = [asyncio.create_task(service.claim(jobs_max=9, wait_ms=rng.randrange(20), worker="w")) for _ in range(2)]
                for _ in range(rng.randrange(12)):
                    await asyncio.sleep(0)
                await node.propose_many([Cancel(job, tenant) for tenant, job in rng.sample(jobs, min(len(jobs), 3))])
                await node.queues.pause(*rng.choice(names), rng.random() < 0.3)
                for claim in claims:
                    if rng.random() < 0.7:
                        claim.cancel()
                for claimed in await asyncio.gather(*claims, return_exceptions=True):
                    if isinstance(claimed, list) and rng.random() < 0.5:
                        service.give_back(claimed)
                    elif isinstance(claimed, list):
                        await end(claimed, failing=0.4)
            for name in names:
                await node.queues.pause(*name, False)
            await asyncio.sleep(5)
            assert known.in_flight == 0
            assert [queue.reserved for queue in node.dispatcher.queues] == [0] * len(names)
            while claimed := await service.claim(jobs_max=100, wait_ms=20_000, worker="w"):
                await end(claimed, failing=0)
            assert known.statistics() == (0, 0)
            assert {(await calling.job(job, tenant)).status for tenant, job in jobs} == {Status.SUCCEEDED, Status.CANCELLED}

    on_virtual_loop(story())


# Routes of one host


@pytest.mark.parametrize("failure", [DOWN, FAILS, HANGS], ids=["down", "fails", "hangs"])
@pytest.mark.parametrize(("broken", "fine"), [("/broken", "/fine"), ("/orders/{}/paid", "/orders/1/refund"), ("/hook?to=a", "/hook?to=b")])
def test_a_broken_url_does_not_hold_up_the_others_of_its_host(failure: Answer, broken: str, fine: str) -> None:
    async def story() -> None:
        bad: set[bytes] = set()
        async with open_calling(lambda host, job, now: failure if job in bad else OK) as calling:
            for number in range(20):
                bad.update(await calling.create(count=10, path=broken.format(number), delay_s=1, max_attempts=1))
            for wait_s in (2, 100):
                await asyncio.sleep(wait_s)
                jobs = await calling.create(count=50, path=fine)
                await asyncio.sleep(2)
                assert await calling.statuses(jobs) == {"SUCCEEDED": 50}
            assert failure is not DOWN or sum(call.job_id in bad for call in calling.calls) < 80, "a URL that is down is still spared"

    on_virtual_loop(story())


def test_a_broken_url_leaves_the_route_that_it_shared() -> None:
    async def story() -> None:
        bad: set[bytes] = set()
        async with open_calling(lambda host, job, now: FAILS if job in bad else OK) as calling:
            for number in range(10):
                await calling.create(path=f"/customers/{number}")
            bad.update(await calling.create(count=200, path="/customers/50", delay_s=1))
            jobs = await calling.create(count=20, path="/customers/51", delay_s=1.01)
            await asyncio.sleep(5)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 20}

    on_virtual_loop(story())


@pytest.mark.parametrize("path", [str, lambda number: "x" * number, lambda number: "abcde"[number % 5]], ids=["ids", "names", "five"])
def test_a_host_that_is_down_is_spared_however_many_urls_it_has(path: Callable[[int], str]) -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN if now < 2 * MINUTE_S else OK) as calling:
            jobs = [job for number in range(100) for job in await calling.create(path=f"/{path(number)}", delay_s=1)]
            await asyncio.sleep(2 * MINUTE_S - 1)
            assert 10 < len(calling.calls) <= 22 + 2
            assert len(list(calling.node.dispatcher.callbacks.targets)) <= callback_targets.ROUTES_MAX + 1
            await asyncio.sleep(MINUTE_S)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 100}

    on_virtual_loop(story())


def test_a_url_that_stays_broken_after_an_outage_does_not_take_all_probes() -> None:
    async def story() -> None:
        bad: set[bytes] = set()
        async with open_calling(lambda host, job, now: DOWN if job in bad or now < MINUTE_S else OK) as calling:
            bad.update(await calling.create(count=200, path="/broken", delay_s=1))
            jobs = await calling.create(count=50, path="/fine", delay_s=2)
            await asyncio.sleep(MINUTE_S + 45)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 50}

    on_virtual_loop(story())


def test_failed_probes_are_recorded_without_the_response_body(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN) as calling:
            complete, error = calling.service.complete_many, b'{"body": "%b"}' % (b"x" * 4_000)
            monkeypatch.setattr(calling.service, "complete_many", lambda ends: complete([replace(end, error=error) for end in ends]))
            open_api(calling.node)
            (job,) = await calling.create(max_attempts=100, initial_backoff_ms=10, max_backoff_ms=10)
            await asyncio.sleep(MINUTE_S)
            attempts = (await ask(calling.node, "GET", f"/v1/jobs/job_{job.hex()}/attempts"))["attempts"]
            probes = [attempt["error"] for attempt in attempts if attempt["outcome"] == "released"]
            assert len(probes) > 3 and all(probe == {"type": "http-status", "message": "no"} for probe in probes)

    on_virtual_loop(story())


def test_a_failed_probe_or_trial_call_does_not_meet_the_start_deadline() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN if now < 9 else OK) as calling:
            await calling.create(count=10, max_attempts=1)
            await asyncio.sleep(0.5)
            jobs = [(await calling.create(path=f"/{name}", start_deadline_ms=2_000, max_attempts=1))[0] for name in "abcd"]
            await asyncio.sleep(8)
            assert set(jobs) <= {call.job_id for call in calling.calls}
            assert await calling.statuses(jobs) == {"SKIPPED": 4}

    on_virtual_loop(story())


@pytest.mark.parametrize("open_s", [1, pytest.param(120, marks=pytest.mark.slow)])
@pytest.mark.parametrize("broken_count", [7, 40, 300])
def test_many_broken_urls_do_not_hold_up_the_healthy_ones_of_their_route(broken_count: int, open_s: int) -> None:
    async def story() -> None:
        bad: set[bytes] = set()
        async with open_calling(lambda host, job, now: FAILS if job in bad else OK) as calling:
            for number in range(broken_count):
                bad.update(await calling.create(path=f"/orders/{number}/paid", delay_s=1, max_attempts=100, max_backoff_ms=100))
            await asyncio.sleep(1 + open_s)
            jobs = [(await calling.create(path=f"/orders/{number}/paid"))[0] for number in range(1_000, 1_005)]
            await asyncio.sleep(MINUTE_S)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 5}

    on_virtual_loop(story())


@pytest.mark.parametrize(("broken", "fine"), [("/customers/50", "/customers/51"), ("/orders/{}/paid", "/refunds")], ids=["url", "pattern"])
def test_a_steady_stream_of_failing_jobs_does_not_hold_up_another_url(broken: str, fine: str) -> None:
    """The newest job is always a failing one here, so only separate routes can protect the healthy URL."""

    async def story() -> None:
        bad: set[bytes] = set()
        async with open_calling(lambda host, job, now: FAILS if job in bad else OK) as calling:
            for number in range(3):
                await calling.create(path=f"/customers/{number}")
            for number in range(200):
                bad.update(await calling.create(path=broken.format(number), delay_s=1 + number / 20))
            jobs = await calling.create(path=fine, delay_s=8.01)
            await asyncio.sleep(10)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 1}

    on_virtual_loop(story())


def test_a_broken_url_that_cannot_get_a_route_of_its_own_does_not_take_all_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (callback_targets, target_state):
        monkeypatch.setattr(module, "ROUTES_MAX", 0)

    async def story() -> None:
        bad: set[bytes] = set()
        async with open_calling(lambda host, job, now: FAILS if job in bad else OK) as calling:
            bad.update(await calling.create(count=200, path="/broken", delay_s=1))
            await asyncio.sleep(MINUTE_S)
            jobs = await calling.create(path="/fine")
            await asyncio.sleep(20)
            assert await calling.statuses(jobs) == {"SUCCEEDED": 1}

    on_virtual_loop(story())
