"""Handlers that take a batch, in a real worker and in the testing helpers. The node's clock stands still."""

import asyncio
import concurrent.futures
import sqlite3
import threading
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass

import pytest
from msgspec import UNSET

from wheelsched.client import AsyncClient, Codec, NewJob
from wheelsched.core.schemas.base import RequestModel
from wheelsched.testing import open_test_node, perform, perform_batch
from wheelsched.worker import App, Fatal, Job, Retry, current_job

pytestmark = pytest.mark.blocking_allowed

WAIT_S = 60
STALE_S = 0.06  # A job that has waited this long is checked before it runs.
ONCE = {"max_attempts": 1}
KINDS = pytest.mark.parametrize("is_async", [True, False], ids=["coroutine", "thread"])


@dataclass
class Row:
    number: int


class OldRelease(RequestModel, kw_only=True):
    delay_s = log = reason = suspect = UNSET  # These are no fields, so a request with one is rejected.


@pytest.fixture
async def node():
    async with open_test_node(serve=True) as node:
        yield node


def new_app(**options):
    return App(**{"lease_s": 600, **options})


def register(app, is_async, handler, **options):
    async def coroutine(jobs):
        return handler(jobs)

    return app.batch("q", **{"max_wait_s": 60, **options})(coroutine if is_async else handler)


@asynccontextmanager
async def working(app, node):
    serving = asyncio.create_task(app.serve(url=node.url))
    try:
        async with asyncio.timeout(2 * WAIT_S):
            yield
    finally:
        app.stop()
        await serving


async def until(holds):
    while not holds():  # noqa: ASYNC110
        await asyncio.sleep(0.005)


async def enqueue(node, payloads, **options):
    return await node.client.jobs.create_many([NewJob("q", payload, **options) for payload in payloads])


async def states(node, jobs):
    return [(job.status, job.attempt) for job in [await node.client.jobs.get(job.job_id) for job in jobs]]


def reported(app):
    counts = app.statistics()
    return counts.succeeded + counts.retryable_failures + counts.fatal_failures + counts.cancelled


async def work_until_reported(app, node, count):
    async with working(app, node):
        await until(lambda: reported(app) == count)


@KINDS
async def test_each_job_gets_its_own_outcome(node, is_async):
    app, sizes = new_app(), []

    def handler(jobs):
        sizes.append(len(jobs))
        return [{"ok": 7, "fatal": Fatal("no"), "retry": Retry(60), "error": KeyError()}[job.payload] for job in jobs]

    register(app, is_async, handler, max_size=4)
    jobs = await enqueue(node, ["ok", "fatal", "retry", "error"])
    await work_until_reported(app, node, 4)
    assert await states(node, jobs) == [("SUCCEEDED", 1), ("DEAD", 1), ("RETRYING", 1), ("RETRYING", 1)]
    assert sizes == [4] and (await node.client.jobs.get(jobs[0].job_id)).result == 7


@KINDS
@pytest.mark.parametrize("error", [ValueError, Fatal, SystemExit])
async def test_a_poisoned_job_dies_alone_even_if_its_neighbours_have_one_attempt(node, is_async, error):
    app, calls = new_app(), []

    def handler(jobs):
        calls.append(len(jobs))
        if "poison" in [job.payload.pop("name") for job in jobs]:  # The second call must get the payload as it was sent.
            raise error("poisoned")

    register(app, is_async, handler, max_size=3)
    jobs = await enqueue(node, [{"name": name} for name in ("a", "poison", "b")], retry=ONCE)
    await work_until_reported(app, node, 3)
    assert await states(node, jobs) == [("SUCCEEDED", 1), ("DEAD", 1), ("SUCCEEDED", 1)]
    assert calls == [3, 1, 1, 1]


async def test_outcomes_follow_a_list_that_the_handler_has_sorted():
    def handler(jobs):
        jobs.sort(key=lambda job: job.payload)
        return [job.payload for job in jobs]

    assert [end.result for end in await perform_batch(register(new_app(), True, handler, max_size=3), [3, 1, 2])] == [3, 1, 2]


async def test_a_partial_batch_runs_after_the_longest_wait(node):
    app = new_app()
    register(app, True, lambda jobs: None, max_size=10, max_wait_s=0.02)
    jobs = await enqueue(node, [1, 2])
    await work_until_reported(app, node, 2)
    assert await states(node, jobs) == [("SUCCEEDED", 1)] * 2


ENDS = {
    "retry": (lambda client, token: client.complete(token, "retryable_failure"), False),
    "release": (lambda client, token: client.release(token), False),
    "snooze": (lambda client, token: client.release(token, delay_s=1), False),
    "timeout": (lambda client, token: client.complete(token, "retryable_failure", error={"type": "TimedOut"}), True),
    "expiry": (lambda client, token: asyncio.sleep(0), True),
    "suspect's release": (lambda client, token: client.release(token, suspect=True), True),
}


@pytest.mark.parametrize("format_max", [8, 9])
@pytest.mark.parametrize("end", ENDS)
async def test_a_job_runs_alone_only_if_it_may_have_hung_or_crashed_a_call(end, format_max):
    app, sizes, (end_attempt, is_suspect) = new_app(), [], ENDS[end]
    register(app, True, lambda jobs: sizes.append(len(jobs)), max_size=2)
    async with open_test_node(settings={"cluster": {"format_max": format_max}}) as node:
        await enqueue(node, [1, 2])
        for claimed in await node.client.claim("q", jobs_max=2, enforces_timeouts=True):
            await end_attempt(node.client, claimed.lease_token)
        for _ in range(2):
            await node.advance(s=600)
        await node.work_off(app)
    assert sizes == ([1, 1] if is_suspect or format_max == 8 else [2])


async def test_a_job_is_a_suspect_until_an_attempt_has_ended_in_another_way(node):
    await enqueue(node, [1])
    said = []
    for end in ("expiry", "release", "retry", "suspect's release", "snooze", "retry", "retry"):
        (claimed,) = await node.client.claim("q")
        said.append(claimed.suspect)
        await ENDS[end][0](node.client, claimed.lease_token)
        for _ in range(2):
            await node.advance(s=600)
    assert said == [None, True, True, False, True, True, False]


async def test_a_suspect_is_released_even_if_the_node_does_not_know_that_field(node, monkeypatch):
    monkeypatch.setattr("wheelsched.api.handlers.attempts.ReleaseRequest", OldRelease)
    jobs = await enqueue(node, [1], retry=ONCE)
    (claimed,) = await node.client.claim("q")
    await node.client.release(claimed.lease_token, suspect=True)
    assert await states(node, jobs) == [("QUEUED", 0)]


async def send_unless_it_hangs(job, sent):
    if job.payload == "hangs":
        await asyncio.Event().wait()
    sent.append(job.payload)
    return job.payload


@KINDS
@pytest.mark.parametrize("has_hook", [False, True])
async def test_finished_jobs_of_a_batch_that_is_stopped_do_not_run_again(node, is_async, has_hook):
    app, sent, committed = new_app(grace_s=0), [], []

    def transaction(job):
        yield
        committed.extend(sent)

    if has_hook:
        app.around(transaction)
    register(app, is_async, lambda jobs: [send_unless_it_hangs(job, sent) for job in jobs], max_size=3)
    jobs = await enqueue(node, ["a", "hangs", "b"], retry=ONCE)
    async with working(app, node):
        await until(lambda: len(sent) == 2 and reported(app) == (0 if has_hook else 2))
    assert await states(node, jobs) == [("SUCCEEDED", 1), ("QUEUED", 0), ("SUCCEEDED", 1)]
    assert committed == (sent if has_hook else [])
    assert [claimed.suspect for claimed in await node.client.claim("q")] == [False]


@pytest.mark.slow
async def test_only_the_job_that_hangs_runs_again_after_a_timeout(node):
    app, sent, sizes = new_app(), [], []
    register(app, True, lambda jobs: sizes.append(len(jobs)) or [send_unless_it_hangs(job, sent) for job in jobs], max_size=3)
    jobs = await enqueue(node, ["a", "hangs", "b"], retry=ONCE, timeout_s=1)
    await node.work_off(app)
    assert (sorted(sent), sizes) == (["a", "b"], [3, 1])
    assert await states(node, jobs) == [("SUCCEEDED", 1), ("DEAD", 1), ("SUCCEEDED", 1)]


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("form", ["full", "partial", "empty", "none"])
async def test_only_a_full_list_counts_after_a_stop_that_the_handler_has_seen(node, form, count):
    app, calls = new_app(grace_s=0), []

    def handler(jobs):
        calls.append(jobs.sort(key=lambda job: job.payload))
        while not jobs[0].should_stop:
            threading.Event().wait(0.005)
        return {"full": [1, ConnectionError(), Fatal()][:count], "partial": [1, 2], "empty": [], "none": None}[form]

    register(app, False, handler, max_size=count)
    jobs = await enqueue(node, range(count), retry=ONCE)
    async with working(app, node):
        await until(lambda: calls)
    assert await states(node, jobs) == ([("SUCCEEDED", 1), ("QUEUED", 0), ("DEAD", 1)] if form == "full" else [("QUEUED", 0)] * 3)[:count]


async def test_a_place_in_the_list_that_a_stopped_handler_has_not_filled_is_no_success(node):
    app, calls = new_app(grace_s=0), []

    def handler(jobs):
        calls.append(jobs.sort(key=lambda job: job.payload))
        while not jobs[0].should_stop:
            threading.Event().wait(0.005)
        return ["sent", None]

    register(app, False, handler, max_size=2)
    jobs = await enqueue(node, range(2), retry=ONCE)
    async with working(app, node):
        await until(lambda: calls)
    assert await states(node, jobs) == [("SUCCEEDED", 1), ("QUEUED", 0)]


async def test_batches_that_take_all_the_slots_together_do_not_wait(node):
    app, sizes = new_app(slots=6), []
    tasks = [register(app, True, lambda jobs: sizes.append(len(jobs)), max_size=100, name=name) for name in "abc"]
    await node.client.jobs.create_many([tasks[number % 3].new(number) for number in range(30)])
    async with working(app, node), asyncio.timeout(WAIT_S / 2):
        await until(lambda: reported(app) > 30 - 6)
    assert max(sizes) > 1


async def test_a_batch_does_not_wait_for_slots_that_are_reserved_for_another_queue(node):
    app, sizes = new_app(slots=6), []
    register(app, True, lambda jobs: sizes.append(len(jobs)), max_size=100)
    app.task("other", reserved_slots=2)(lambda job: None)
    await enqueue(node, range(8))
    async with asyncio.timeout(WAIT_S / 2):
        await work_until_reported(app, node, 8)
    assert sizes == [4, 4]


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["queue", "tenant", "pause"])
async def test_a_batch_does_not_wait_while_a_limit_holds_its_queue_back(node, limit):
    app, sizes = new_app(), []
    register(app, True, lambda jobs: sizes.append(len(jobs)), max_size=10)
    if limit == "queue":
        await node.client.queues.put("q", max_concurrency=3)
    elif limit == "tenant":
        await node.client.tenants.put("default", max_concurrency=3)
    await enqueue(node, range(3))
    await node.client.claim("q")  # Another worker has a part of the limit.
    async with working(app, node), asyncio.timeout(WAIT_S / 2):
        if limit == "pause":
            await until(lambda: app.statistics().running == 2)
            await node.client.queues.pause("q")
        await until(lambda: reported(app) == 2)
    assert sizes == [2]


async def test_a_heartbeat_does_not_call_a_queue_full_below_its_limit(node):
    await node.client.queues.put("q", max_concurrency=2, rate_per_s=1)
    await enqueue(node, range(3))
    (claimed,) = await node.client.claim("q")
    assert not (await node.client.heartbeat(claimed.lease_token)).queue_full


@KINDS
@pytest.mark.slow
async def test_a_job_that_hangs_costs_its_neighbours_no_attempt(node, is_async):
    app = new_app()

    async def coroutine(jobs):
        if any(job.payload == "hangs" for job in jobs):
            await asyncio.Event().wait()

    def function(jobs):
        while any(job.payload == "hangs" and not job.should_stop for job in jobs):
            threading.Event().wait(0.01)

    app.batch("q", max_size=3, max_wait_s=0.02)(coroutine if is_async else function)
    jobs = [*await enqueue(node, ["hangs"], retry=ONCE, timeout_s=1), *await enqueue(node, ["a", "b"], retry=ONCE)]
    await work_until_reported(app, node, 3)
    assert await states(node, jobs) == [("DEAD", 1), ("SUCCEEDED", 1), ("SUCCEEDED", 1)]


@pytest.mark.slow
@pytest.mark.parametrize("sign", ["cancel_requested", "lease_lost"])
async def test_stopping_one_job_does_not_interrupt_its_batch(node, sign):
    app, calls = new_app(), []

    @app.batch("q", max_size=2, max_wait_s=60)
    async def handler(jobs):
        calls.append(len(jobs))
        (victim,) = [job for job in jobs if job.payload == "victim"]
        if sign == "lease_lost":
            await node.client.release(victim.lease_token, delay_s=3600)
        else:
            await node.client.jobs.cancel(victim.job_id)
        victim.progress(1)  # This brings the next heartbeat forward.
        await until(lambda: getattr(victim, sign) and victim._signs.stopped_for)
        return [Retry() if job is victim else None for job in jobs]

    jobs = await enqueue(node, ["victim", "other"])
    async with working(app, node):
        await until(lambda: app.statistics().succeeded == 1)
    (victim, _), other = await states(node, jobs)
    assert (calls, other) == ([2], ("SUCCEEDED", 1))
    assert victim == "CANCELLED" if sign == "cancel_requested" else victim in ("SCHEDULED", "RETRYING")


@pytest.mark.slow
async def test_a_job_that_is_cancelled_while_its_batch_gathers_never_reaches_the_handler(node):
    app, seen = new_app(), []
    register(app, True, lambda jobs: seen.extend(job.payload for job in jobs), max_size=3)
    jobs = list(await enqueue(node, ["victim", "other"]))
    async with working(app, node):
        await until(lambda: app.statistics().running == 2)
        await node.client.jobs.cancel(jobs[0].job_id)
        await asyncio.sleep(STALE_S)
        jobs += await enqueue(node, ["last"])
        await until(lambda: reported(app) == 3)
    assert seen == ["other", "last"] and await states(node, jobs) == [("CANCELLED", 1), ("SUCCEEDED", 1), ("SUCCEEDED", 1)]


@pytest.mark.slow
async def test_a_job_that_is_cancelled_while_it_waits_to_run_alone_does_not_run(node):
    app, seen = new_app(), []

    @app.batch("q", max_size=2, max_wait_s=60)
    async def handler(jobs):
        if len(jobs) > 1:
            raise ValueError("each must run alone")
        seen.append(jobs[0].job_id)
        await node.client.jobs.cancel(next(job.job_id for job in created if job.job_id not in seen))
        await asyncio.sleep(STALE_S)

    created = await enqueue(node, [1, 2])
    await work_until_reported(app, node, 2)
    assert len(seen) == 1 and sorted(await states(node, created)) == [("CANCELLED", 1), ("SUCCEEDED", 1)]


@pytest.mark.slow
async def test_a_batch_runs_although_no_node_answers_its_heartbeat(node, monkeypatch):
    app, asked = new_app(), []

    async def hang(_client, heartbeats):
        asked.append(len(list(heartbeats)))
        await asyncio.Event().wait()

    monkeypatch.setattr(AsyncClient, "heartbeat_many", hang)
    register(app, True, lambda jobs: None, max_size=10, max_wait_s=STALE_S)
    jobs = await enqueue(node, [1, 2])
    await work_until_reported(app, node, 2)
    assert asked == [2] and await states(node, jobs) == [("SUCCEEDED", 1)] * 2


@pytest.mark.parametrize("change", [App.stop, App.pause, lambda app: setattr(app, "slots", 2)], ids=["stop", "pause", "lower"])
async def test_a_batch_that_can_no_longer_grow_runs_at_once(node, change):
    app, sizes = new_app(), []
    register(app, True, lambda jobs: sizes.append(len(jobs)), max_size=10)
    jobs = await enqueue(node, [1, 2])
    async with working(app, node):
        await until(lambda: app.statistics().running == 2)
        change(app)
        async with asyncio.timeout(WAIT_S / 2):
            await until(lambda: reported(app) == 2)
    assert sizes == [2] and await states(node, jobs) == [("SUCCEEDED", 1)] * 2


@KINDS
async def test_the_end_of_the_grace_period_releases_a_running_batch(node, is_async):
    app, calls = new_app(grace_s=0), []

    async def coroutine(jobs):
        calls.append(len(jobs))
        await asyncio.Event().wait()

    def function(jobs):
        calls.append(len(jobs))
        while not threading.Event().wait(0.005):
            jobs[0].raise_if_stopped()

    app.batch("q", max_size=3, max_wait_s=60)(coroutine if is_async else function)
    jobs = await enqueue(node, [1, 2, 3], retry=ONCE)
    async with working(app, node):
        await until(lambda: calls)
    assert calls == [3] and await states(node, jobs) == [("QUEUED", 0)] * 3


async def test_a_batch_has_one_job_of_an_ordered_key(node):
    app, calls = new_app(), []
    register(app, True, lambda jobs: calls.append(sorted(job.payload for job in jobs)), max_size=2)
    await node.client.queues.put("q", ordered_keys=True)
    for payload in ("a1", "a2", "b1", "b2"):
        await node.client.jobs.create("q", payload, job_key=payload[0])
    await work_until_reported(app, node, 4)
    assert calls == [["a1", "b1"], ["a2", "b2"]]


def reverse(data):
    return data[::-1]


async def test_payloads_are_decoded_and_converted_and_a_wrong_one_dies_alone(node):
    app, calls = new_app(codec=Codec(reverse, reverse)), []

    @app.batch("q", max_size=3, max_wait_s=60)
    def double(jobs: list[Job[Row]]) -> list[Row | Exception]:
        calls.append(len(jobs))
        return [Row(2 * job.payload.number) for job in jobs]

    with app.using(node.client):
        jobs = [await double.create(Row(1)), *await enqueue(node, ["no row"]), await double.create(Row(2))]
        await work_until_reported(app, node, 3)
    with app.using(node.client):
        assert [await double.wait(jobs[0]), await double.wait(jobs[2])] == [Row(2), Row(4)]
    assert calls == [2] and (await states(node, jobs))[1] == ("DEAD", 1)


@KINDS
async def test_hooks_run_once_for_each_call_and_see_the_shared_labels(node, is_async):
    app, seen = new_app(), []

    @app.around
    def connect(job):
        job.state.db = "connection"
        seen.append((job.labels["region"], job.labels.get("plan"), job.job_id[:6], job.attempt))
        yield

    register(app, is_async, lambda jobs: [job.state.db for job in [current_job(), *jobs]][1:], max_size=2)
    for customer in "ab":
        await node.client.jobs.create("q", labels={"customer": customer, "region": "eu"})
    assert [end.result for end in await node.work_off(app)] == ["connection"] * 2
    assert seen == [("eu", None, "batch_", 1)]


FACTS = {
    "label": lambda job: job.labels.get("tenant", "public"),
    "all labels": lambda job: dict(job.labels).get("tenant", "public"),
    "key": lambda job: job.idempotency_key,
}


async def create_for_two_tenants(node):
    return [await node.client.jobs.create("q", labels=labels) for labels in ({"tenant": "a"}, {})]


@pytest.mark.parametrize("fact", FACTS)
@pytest.mark.parametrize("asker", ["hook", "handler", "item"])
async def test_jobs_run_alone_if_code_asks_for_a_value_on_which_they_differ(node, fact, asker):
    app = new_app()

    @app.around
    def choose(job):
        job.state.value = FACTS[fact](job) if asker == "hook" else None
        yield

    async def ask():
        return FACTS[fact](current_job())

    @app.batch("q", max_size=2)
    async def handler(jobs):
        return [ask() if asker == "item" else job.state.value or await ask() for job in jobs]

    await create_for_two_tenants(node)
    ends = await node.work_off(app)
    assert [(end.status, end.result) for end in ends] == [("SUCCEEDED", FACTS[fact](end.job)) for end in ends]
    assert len({end.result for end in ends}) == 2


@KINDS
@pytest.mark.parametrize(("after", "status"), [(FACTS["label"], "DEAD"), (lambda job: 1 / 0, "RETRYING")], ids=["label", "commit"])
async def test_a_hook_that_fails_after_the_handler_has_returned_does_not_run_the_jobs_again(node, is_async, after, status):
    app, sizes = new_app(), []

    @app.around
    def finish(job):
        yield
        after(job)

    register(app, is_async, lambda jobs: sizes.append(len(jobs)), max_size=2)
    await create_for_two_tenants(node)
    assert [end.status for end in await node.work_off(app)] == [status] * 2
    assert sizes == [2]


@KINDS
@pytest.mark.parametrize("count", [1, 2, "eager"])
async def test_hooks_do_not_see_an_exception_that_the_handler_lists(node, is_async, count):
    app, commits = new_app(), []

    @app.around
    def transaction(job):
        yield
        commits.append(1)

    task = register(app, is_async, lambda jobs: [Fatal("no")] * len(jobs), max_size=2)
    if count == "eager":
        with app.running_eagerly(), pytest.raises(Fatal):
            await task.create(1)
    else:
        await enqueue(node, range(count))
        assert [end.status for end in await node.work_off(app)] == ["DEAD"] * count
    assert commits == [1]


async def test_a_hook_that_suppresses_an_error_does_not_skip_the_other_jobs(node):
    app, done = new_app(), []

    @app.around
    def ignore_errors(job):
        with suppress(ZeroDivisionError):
            yield

    register(app, True, lambda jobs: done.extend([1 / job.payload for job in jobs]), max_size=2)
    await enqueue(node, [0, 1])
    await node.work_off(app)
    assert done == [1]


async def test_work_off_gathers_batches_beside_other_handlers(node):
    app, sizes = new_app(), []
    many = register(app, False, lambda jobs: sizes.append(len(jobs)), max_size=3, name="many")
    one = app.task("q", name="one")(lambda job: "alone")
    await node.client.jobs.create_many([*(many.new(number) for number in range(5)), one.new()])
    assert [end.status for end in await node.work_off(app)] == ["SUCCEEDED"] * 6
    assert sum(sizes) == 5 and 1 < max(sizes) <= 3


@KINDS
async def test_a_batch_handler_runs_without_a_node(is_async):
    app = new_app()
    task = register(app, is_async, lambda jobs: [10 // job.payload for job in jobs], max_size=10)
    ends = await perform_batch(task, [5, 0, 2])
    assert [(end.outcome, end.result) for end in ends] == [("succeeded", 2), ("retryable_failure", None), ("succeeded", 5)]
    assert (await perform(task, 5)).result == 2
    with app.running_eagerly():
        assert (await task.create(2)).result == 5
        with pytest.raises(ZeroDivisionError):
            await task.create(0)


@pytest.mark.parametrize(
    "returned",
    [[None] * 3, {"job": 1}, iter([1, 2]), map(int, "12"), {KeyError()}, KeyError(), [Fatal, Fatal], Fatal],
    ids=lambda value: type(value).__name__,
)
async def test_outcomes_that_cannot_be_matched_with_jobs_are_neither_a_success_nor_repeated(returned):
    calls = []
    ends = await perform_batch(register(new_app(), True, lambda jobs: calls.append(len(jobs)) or returned, max_size=2), [1, 2])
    assert calls == [2] and [(end.outcome, end.error["type"]) for end in ends] == [("fatal_failure", "ResultRefused")] * 2


@pytest.mark.parametrize("ignores", [False, True])
@pytest.mark.parametrize("kind", ["list", "one"])
async def test_futures_of_threads_are_not_taken_for_successes(kind, ignores):
    future = concurrent.futures.Future()
    returned = future if kind == "one" else [future, future]
    ends = await perform_batch(register(new_app(), True, lambda jobs: returned, max_size=2, ignore_result=ignores), [1, 2])
    assert [end.outcome for end in ends] == ["fatal_failure"] * 2
    assert all("future" in end.error["message"].lower() for end in ends)


@pytest.mark.parametrize("ignores", [False, True])
async def test_a_list_may_mix_awaitables_with_outcomes(ignores):
    async def fail():
        raise Fatal("no")

    def handler(jobs):
        shared = asyncio.sleep(0, 1)
        return [shared, asyncio.ensure_future(fail()), 3, shared]

    ends = await perform_batch(register(new_app(), True, handler, max_size=4, ignore_result=ignores), range(4))
    assert [end.outcome for end in ends] == ["succeeded", "fatal_failure", "succeeded", "succeeded"]
    assert [end.result for end in ends] == ([None] * 4 if ignores else [1, None, 3, 1])


async def test_a_cursor_is_a_success():
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE numbers (number)")
        task = register(new_app(), True, lambda jobs: db.executemany("INSERT INTO numbers VALUES (?)", [[1], [2]]), max_size=2)
        assert [end.outcome for end in await perform_batch(task, [1, 2])] == ["succeeded"] * 2


@pytest.mark.parametrize(("returned", "ignores"), [("INSERT 0 2", False), (2, False), ([], False), ({1, 2, 3}, False), ([1, 2], True)])
async def test_other_values_and_ignored_results_are_a_success_without_a_result(returned, ignores):
    ends = await perform_batch(register(new_app(), True, lambda jobs: returned, max_size=2, ignore_result=ignores), [1, 2])
    assert [(end.outcome, end.result) for end in ends] == [("succeeded", None)] * 2


@pytest.mark.parametrize(
    "use", [lambda job: job.step_blocking("s", int), lambda job: job.save_checkpoint_blocking(1), Job.acknowledge_blocking]
)
async def test_steps_are_not_available(use):
    ends = await perform_batch(register(new_app(), False, lambda jobs: use(jobs[0]), max_size=2), [1, 2])
    assert all("not available in a batch" in end.error["message"] for end in ends)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *(({"max_size": size}, "max_size") for size in (0, 1_001, 2.5, "3", True, None)),
        *(({"max_size": 2, "max_wait_s": wait_s}, "max_wait_s") for wait_s in (-1, 61, "1", None, float("nan"))),
        ({"max_size": 2, "max_wait_s": 5, "timeout_s": 5}, "below the timeout_s"),
        ({"max_size": 2, "processes": True}, "process pool"),
        ({"max_size": 2, "soft_timeout_s": 1}, "no soft_timeout_s"),
    ],
)
def test_wrong_options_are_rejected_at_once(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        App().batch("q", **options)(lambda jobs: None)


def test_handlers_that_could_not_work_are_rejected_at_once():
    def takes_one(job: Job[Row]): ...
    def takes_many(jobs: list[Job]): ...
    def takes_payloads(rows: list[Row]): ...

    for handler in (takes_one, takes_payloads):
        with pytest.raises(TypeError, match="would receive a list of jobs"):
            App().batch("q", max_size=2)(handler)
    with pytest.raises(TypeError, match=r"use @app\.batch"):
        App().task("q")(takes_many)
    with pytest.raises(ValueError, match="pass processes=False"):
        App(processes=True).batch("q", max_size=2)(takes_many)
    App(processes=True).batch("q", max_size=2, processes=False)(takes_many)


async def test_a_worker_does_not_start_if_a_hook_replaces_payloads():
    app = App()
    register(app, True, lambda jobs: None, max_size=2)

    @app.around(replaces_payload=True)
    def convert(job):
        yield

    with pytest.raises(ValueError, match="cannot replace its payloads"):
        await app.serve()
