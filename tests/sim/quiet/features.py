"""The features that can make a job wait. Each creates one or two jobs, and says which starts it expects."""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any, Final

from tests.harness.calling import DOWN, OK, Answer, Calling
from tests.sim.quiet.scenario import QUEUE, RETRY, TEMPORARY_ERRORS, WORK_S, Feature, Scenario
from wheelsched.cluster.routing.router import CALL_MS
from wheelsched.node import Node
from wheelsched.scheduler.callbacks.circuit_breaker import UNAVAILABLE_MAX

# The executors are fakes, so nothing is sent there.
_URL: Final = "http://receiver.example/"


async def one_or_two_jobs(scenario: Scenario, **fields: Any) -> None:
    scenario.expected_count = scenario.rng.choice((1, 2)) if scenario.is_fault_first else 2
    for _ in range(scenario.expected_count):
        await scenario.create(**fields)


async def queue_limit(scenario: Scenario, **settings: Any) -> None:
    await scenario.set_queue(**settings)
    await one_or_two_jobs(scenario)


async def daily_rate(scenario: Scenario) -> None:
    """Create the day's only job. Its start counts once it is in the log, because a claim that is lost after that uses up the rate."""

    async def watch_rows(node: Node) -> None:
        queue = node.dispatcher.queues.get("default", "q")
        if queue is not None and queue.limits.last_start_ms():
            scenario.on_started("a start is recorded")

    await scenario.set_queue(rate_per_s=1 / 86_400)
    await scenario.create()
    scenario.run_on_each_node(watch_rows)


async def key_limit(scenario: Scenario, **settings: Any) -> None:
    await scenario.set_queue(**settings)
    await one_or_two_jobs(scenario, job_key="k", on_conflict="allow")


async def tenant_limit(scenario: Scenario, **queue_settings: Any) -> None:
    await scenario.call("PUT", "/v1/tenants/default", {"max_concurrency": 1})
    await queue_limit(scenario, **queue_settings)


async def resumed_queue(scenario: Scenario) -> None:
    async def resume() -> None:
        await scenario.sleep_until(scenario.due_s)
        await scenario.call("POST", f"{QUEUE}:resume")

    await scenario.call("POST", f"{QUEUE}:pause")
    await scenario.create(run_at=scenario.instant(-1))
    scenario.spawn(resume())


async def timed_pause(scenario: Scenario) -> None:
    await scenario.call("POST", f"{QUEUE}:pause", {"for_s": max(scenario.due_s - scenario.now_s, 1)})
    await scenario.create()


async def second_attempt(scenario: Scenario, first_outcome: Any, **settings: Any) -> None:
    scenario.outcome_of = lambda _job: first_outcome
    scenario.counts = lambda job: job["attempt"] > 1
    await scenario.set_queue(**settings)
    await scenario.create()


async def schedule(scenario: Scenario, **options: Any) -> None:
    """Create a schedule with two occurrences. The first run is still going when the second is due."""
    scenario.work_s = 1 + WORK_S
    times = {"every_s": 1, "anchor_at": scenario.instant(), "start_at": scenario.instant(), "end_at": scenario.instant(1.5)}
    if options["overlap"] == "forbid":
        scenario.expected_count = 2
        del times["end_at"]  # it skips occurrences until the first run has finished
    else:  # a first run that has not started may be replaced, or superseded after an outage
        second = scenario.instant(1)
        scenario.counts = lambda job: job["scheduled_for"] == second
    body = times | options | {"job_template": {"queue": "q", "retry": RETRY}}
    await scenario.call("PUT", f"/v1/schedules/s{scenario.rng.randrange(100)}", body)


async def flow(scenario: Scenario) -> None:
    scenario.expected_count = 2
    task = {"queue": "q", "retry": RETRY}
    await scenario.create(tasks={"first": task, "second": task | {"after": ["first"]}}, retry=None)


async def fan_out(scenario: Scenario) -> None:
    scenario.expected_count = 2
    parent = await scenario.create(wait_for_children=True, run_at=None)
    await scenario.create(parent=parent)
    await scenario.call("POST", f"/v1/jobs/{parent}:close")


async def callback(scenario: Scenario, failure_count: int = 0, **settings: Any) -> None:
    """Create callbacks for a receiver that is unavailable for its first `failure_count` requests."""
    numbers = count(1)

    def respond(_host: str, job_id: bytes, _now_s: float) -> Answer:
        scenario.note(f"{scenario.cluster.name_of_running()} makes a callback")
        if next(numbers) <= failure_count:
            return DOWN._replace(after_s=0.005)
        scenario.on_started(job_id)
        return OK

    scenario.run_on_each_node(lambda node: _run_executor(Calling(node, respond)))
    await scenario.set_queue(**settings)
    create = Scenario.create if failure_count else one_or_two_jobs
    await create(scenario, target={"type": "http", "url": _URL})


async def _run_executor(executor: Calling) -> None:
    try:
        await executor.run()
    except* TEMPORARY_ERRORS:
        executor.service.end_all()


async def sink(scenario: Scenario) -> None:
    async def receive(node: Node) -> None:
        while True:
            for number in await node.sinks.outbox.take(node, 30):
                scenario.note("the sink gets the event")
                scenario.on_started("event")
                node.sinks.outbox.report(number, "", http_status=200)

    scenario.counts = lambda _job: False
    scenario.run_on_each_node(receive)
    await scenario.call("PUT", "/v1/sinks/s", {"url": _URL, "types": ["succeeded"]})
    await scenario.create()


FEATURES: Final = {
    "plain": Feature(one_or_two_jobs),
    "queue-concurrency": Feature(partial(queue_limit, max_concurrency=1), WORK_S),
    "queue-rate": Feature(partial(queue_limit, rate_per_s=1.5), 0.4),
    "strict-rate": Feature(partial(queue_limit, rate_per_s=3, rate_burst=1), 0.4),
    "daily-rate": Feature(daily_rate),
    "tenant-concurrency": Feature(tenant_limit, WORK_S),
    "combined-limits": Feature(partial(tenant_limit, max_concurrency=1, rate_per_s=3, rate_burst=1), 0.4),
    "key-concurrency": Feature(partial(key_limit, max_concurrency_per_key=1), WORK_S),
    "key-rate": Feature(partial(key_limit, rate_per_key_per_s=3), 0.4),
    "ordered-keys": Feature(partial(key_limit, ordered_keys=True), WORK_S),
    "fair-keys": Feature(partial(key_limit, fair_keys=True, max_concurrency=1), WORK_S),
    "resumed-queue": Feature(resumed_queue),
    "timed-pause": Feature(timed_pause, 0.8),
    "retry": Feature(partial(second_attempt, first_outcome={"outcome": "retryable_failure", "retry_after_s": 0.2}), 0.4),
    "expired-lease": Feature(partial(second_attempt, first_outcome=None, lease_s=1), 1),
    "schedule-concurrency": Feature(partial(schedule, overlap="allow", max_concurrency=1), 1.2),
    "overlap-allow": Feature(partial(schedule, overlap="allow"), 1),
    "overlap-forbid": Feature(partial(schedule, overlap="forbid"), 2),
    "overlap-replace": Feature(partial(schedule, overlap="replace"), 1.2),
    "overlap-buffer-one": Feature(partial(schedule, overlap="buffer_one"), 1.2),
    "flow": Feature(flow, WORK_S),
    "fan-out": Feature(fan_out, WORK_S),
    "breaker": Feature(partial(callback, failure_count=UNAVAILABLE_MAX), 1.1),
    "limited-callback": Feature(partial(callback, max_concurrency=1), 0.1),
    "flexible": Feature(partial(one_or_two_jobs, timing={"class": "flexible", "window_s": 1}), 0.5),
    # The first event needs a signing key. If the request for that is lost, it is repeated only after its timeout.
    "sink": Feature(sink, 0.4, CALL_MS / 1000),
}
