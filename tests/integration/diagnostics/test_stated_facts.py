"""What the API and the commands say of failing URLs, dead letters, missing handlers and killed workers."""

import asyncio
import json

import pytest

from tests.harness.callers import open_callers
from tests.harness.cluster import open_test_cluster
from tests.harness.console_scenes import answer_callbacks, callbacks_follow_virtual_clock
from wheelsched.client import AsyncClient
from wheelsched.core.errors import InvalidRequest
from wheelsched.scheduler.callbacks import failing_urls
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.services.jobs.error_summary import cause_pattern, type_pattern
from wheelsched.testing import open_test_node
from wheelsched.worker import App, Snooze

HOST = "https://partner.example.com:443"
NIGHTLY = "https://partner.example.com/nightly"


async def call_back(node, url, outcome, error=""):
    await node.client.jobs.create_many([{"queue": "hooks", "target": {"type": "http", "url": url}, "retry": {"max_attempts": 1}}])
    await answer_callbacks(node, outcome, error)


async def pass_hours(node, hours):
    await node.advance(s=hours * 3_600)
    node.node.dispatcher.callbacks.targets.sweep()


async def list_failing(node):
    targets = (await node.client.targets.list(failing=True)).items
    return [(target.target, [(url.url, url.failures) for url in target.failing_urls]) for target in targets]


@pytest.mark.parametrize("outcome", [CircuitBreakerCallOutcome.ALIVE, CircuitBreakerCallOutcome.FAILURE], ids=["404", "500"])
@pytest.mark.parametrize("has_working_url", [False, True])
async def test_a_nightly_callback_that_always_fails_is_failing_23_hours_later(monkeypatch, outcome, has_working_url):
    async with open_test_node() as node:
        callbacks_follow_virtual_clock(node, monkeypatch)
        for night in (1, 2):
            failed_at = node.now
            await call_back(node, NIGHTLY, outcome, "http-status: no good")
            await pass_hours(node, 23)
            if has_working_url:
                await call_back(node, "https://partner.example.com/ping", CircuitBreakerCallOutcome.SUCCESS)
            assert await list_failing(node) == [(HOST, [(NIGHTLY, night)])]
            (target,) = (await node.client.targets.list()).items
            assert (target.state, target.failures, target.last_error) == ("closed", night, "http-status: no good")
            assert target.last_error_at == target.failing_urls[0].last_failed_at == failed_at
            await pass_hours(node, 1)


@pytest.mark.parametrize("end", ["success", "reset", "expiry"])
async def test_a_url_stops_failing(monkeypatch, end):
    async with open_test_node() as node:
        callbacks_follow_virtual_clock(node, monkeypatch)
        await call_back(node, NIGHTLY, CircuitBreakerCallOutcome.ALIVE, "http-status: no good")
        await pass_hours(node, 25)
        assert await list_failing(node)
        if end == "success":
            await call_back(node, NIGHTLY, CircuitBreakerCallOutcome.SUCCESS)
        elif end == "reset":
            await node.client.targets.reset(HOST)
        else:
            await pass_hours(node, 1)
        assert not await list_failing(node)


async def test_only_an_operator_of_its_tenant_sees_the_credentials_in_a_failing_url(tmp_path):
    async with open_callers(tmp_path) as callers:
        callbacks, url = callers.node.node.dispatcher.callbacks, "https://partner.example.com/hooks/0123456789abcdef?key=secret"
        callbacks.targets.failing_urls.note_failure("acme", HOST, url, "http-status: no good", callbacks.now_ms())

        async def list_urls(*scopes, tenant="acme"):
            page = await callers.ok("GET", "/v1/targets", token=await callers.token(*scopes, tenant=tenant))
            return [each["url"] for target in page["targets"] for each in target["failing_urls"]]

        assert await list_urls("read", "operate") == [url]
        assert await list_urls("read") == ["https://partner.example.com/hooks/…hidden…?hidden"]
        assert await list_urls("read", "operate", tenant="bolt") == []
        callbacks.targets.forget_tenant("acme")
        assert not callbacks.targets.failing_urls


def test_failing_urls_are_bounded_for_a_host_a_tenant_and_the_node(monkeypatch):
    monkeypatch.setattr(failing_urls, "HOSTS_OF_TENANT_MAX", 3)
    monkeypatch.setattr(failing_urls, "URLS_MAX", 50)
    table = failing_urls.FailingUrls()
    for url in ("/nightly", "/nightly", *map(str, range(100))):
        table.note_failure("quiet", "host", url, "error", 0)
    assert len(table) == failing_urls.URLS_OF_HOST_MAX and "/nightly" in table.of_tenant("quiet")["host"]
    for number in range(1_000):
        table.note_failure("noisy", f"host {number // 20}", str(number), "error", 0)
    assert list(table.of_tenant("noisy")) == ["host 47", "host 48", "host 49"] and len(table) == 40
    table.forget_tenant("noisy")
    assert len(table) == len(table.of_tenant("quiet")["host"]) == 10
    for number in range(100):
        table.note_failure(str(number), "host", "/", "error", 0)
    assert len(table) == len(table._tenants) == 50
    table.forget_old(failing_urls.REMEMBERED_MS)
    assert not table and not table._tenants


@pytest.mark.virtual_time
async def test_the_overview_names_the_queues_with_the_most_dead_letters_of_all_nodes():
    async with open_test_cluster() as cluster:
        for size in range(1, 7):
            await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": f"q{size}"}] * size})
            for _ in range(size):
                (job,) = (await cluster.call(2, "POST", f"/v1/queues/q{size}:claim", {"wait_s": 5}))["jobs"]
                await cluster.call(2, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure"})
        largest = [{"queue": f"q{size}", "jobs": size} for size in range(6, 1, -1)]
        assert (await cluster.call(3, "GET", "/v1/overview"))["dead_queues"] == largest
        of_all = await cluster.call(3, "GET", "/v1/overview?all_tenants=true")
        assert of_all["dead_queues"] == [{"tenant": "default", **each} for each in largest]


async def wait_for_snooze(node, job):
    while (await node.client.jobs.get(job.job_id)).status != "RETRYING":  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return (await node.client.jobs.waiting(job.job_id)).reasons[0].detail


@pytest.mark.parametrize(
    ("task", "cause"),
    [("shop.digets", "no worker that has claimed it has a handler named 'shop.digets'"), ("shop.digest", "its worker snoozed it")],
)
async def test_why_tells_a_missing_handler_from_a_handlers_own_snooze(task, cause):
    async with open_test_node(serve=True) as node:
        app = App(node.url)

        @app.task("mail", name="shop.digest")
        async def digest(job):
            raise Snooze(60, count=False)

        job = await node.client.jobs.create("mail", labels={"task": task})
        serving = asyncio.create_task(app.serve())
        try:
            assert (await wait_for_snooze(node, job)).startswith(cause)
        finally:
            app.stop()
            await serving


async def test_a_job_is_handed_back_without_a_reason_that_the_node_rejects(monkeypatch):
    async with open_test_node() as node:
        job = await node.client.jobs.create("mail")
        (claimed,) = await node.client.claim("mail")
        send = node.client._transport.call

        async def reject_reason(*arguments, body=None, **options):
            if b"unknown-task" in (body or b""):
                raise InvalidRequest("unknown reason")
            return await send(*arguments, body=body, **options)

        monkeypatch.setattr(node.client._transport, "call", reject_reason)
        await node.client.release(claimed.lease_token, delay_s=1, reason="unknown-task")
        assert (await wait_for_snooze(node, job)).startswith("its worker snoozed it")


async def test_a_worker_is_polling_only_while_its_claim_is_open_or_recent():
    async with open_test_node(serve=True) as node, AsyncClient(node.url) as client, asyncio.timeout(60):
        poll = asyncio.create_task(client.claim("mail", worker="a", wait_s=60))
        while not node.node.workers._polls:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await node.advance(s=20)
        assert (await node.client.workers.list()).items[0].is_polling
        poll.cancel()
        while (await node.client.workers.list()).items[0].is_polling:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert not node.node.workers._polls


@pytest.mark.virtual_time
async def test_a_worker_whose_long_poll_has_just_ended_is_between_two_claims():
    async with open_test_cluster() as cluster:
        await cluster.call(1, "POST", "/v1/queues/mail:claim", {"worker": "a", "wait_s": 20})
        for is_polling in (True, False):
            assert (await cluster.call(2, "GET", "/v1/workers"))["workers"][0]["is_polling"] is is_polling
            await asyncio.sleep(5)


@pytest.mark.parametrize(
    ("line", "pattern"),
    [
        ("partner answered 401", "partner answered 401"),
        ("partner 7 responded with 503 after 20 ms", "partner # responded with 503 after # ms"),
        ("the API returned 429", "the API returned 429"),
        ("401 Client Error: Unauthorized for url: https://a.example/7", "401 Client Error: Unauthorized for url: https://a.example/#"),
        ("Server error '503 Service Unavailable' for order 7", "Server error '503 Service Unavailable' for order #"),
        ("the query returned 404 rows", "the query returned # rows"),
        ("order 404 not found", "order # not found"),
        ("the poll was answered 4012 times", "the poll was answered # times"),
    ],
)
def test_an_http_status_in_a_programs_own_words_keeps_its_group_apart(line, pattern):
    assert cause_pattern(json.dumps(line).encode()) == pattern
    assert type_pattern(type_pattern(pattern)) == type_pattern(pattern)


def test_the_commands_show_failing_urls_and_workers_that_do_not_poll(call, fake):
    at = "2026-11-05T09:00:00Z"
    target = {"target": HOST, "state": "closed", "in_flight": 0, "waiting": 0, "failures": 3, "last_error": "no", "next_probe_at": None}
    target["failing_urls"] = [{"url": NIGHTLY, "failures": 3, "last_failed_at": at}]
    fake.answers["GET", "/v1/targets"] = 200, {"targets": [target], "next_cursor": None}
    assert call("targets", "list", "--url", fake.url)[1].splitlines()[-1].split() == [NIGHTLY, "3", at]
    assert json.loads(call("targets", "list", "--json", "--url", fake.url)[1]) == {"targets": [target]}
    worker = {"worker": "host-7", "queues": ["mail"], "running": 0, "last_seen_at": at, "is_polling": False}
    fake.answers["GET", "/v1/workers"] = 200, {"workers": [worker], "next_cursor": None}
    assert "not polling" in call("workers", "--url", fake.url)[1]
