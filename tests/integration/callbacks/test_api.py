"""HTTP callbacks over the API: what a target may be, what signs, and the calls of the executor on its socket."""

from __future__ import annotations

import asyncio
import os
import stat
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from structlog.testing import capture_logs

from tests.harness.callers import open_callers
from tests.harness.serving import Serving, serving
from wheelsched.api.server import serve_executor
from wheelsched.core.schemas.callbacks import StoredCallbackTarget, decode_target
from wheelsched.model.commands import ExpireAttempt
from wheelsched.model.keys import META_GROUP
from wheelsched.services.callbacks import executor_handoff as node_callbacks
from wheelsched.services.callbacks.executor_handoff import CallbackExecutorSession
from wheelsched.webhooks import signed, verify

URL = "https://api.example.com/paid?x=%2F"


async def create(api: Serving, *, status: int = 201, **members: Any) -> Any:
    target = {"type": "http", "url": URL} | members.pop("target", {})
    answer = await api.call("POST", "/v1/jobs", {"queue": "hooks", "payload": {"a": 1}, "target": target, **members})
    assert answer.status == status, answer.json
    return answer.json


async def test_a_target_is_shown_with_its_defaults_and_one_timeout() -> None:
    async with serving() as api:
        job = await create(api)
        assert job["target"] == {"type": "http", "url": URL, "method": "POST", "headers": {}, "timeout_s": 30, "retry_on": []}
        assert job["timeout_s"] == 30
        target = {"method": "PUT", "headers": {"X": "1", "Authorization": {"secret": "key"}}, "timeout_s": 5, "retry_on": [409]}
        target["url"] = "https://127.0.0.1:9/"
        job = await create(api, target=target, delay_s=60)
        assert job["target"] == {"type": "http", "url": URL} | target
        assert job["timeout_s"] == 5
        job = (await api.call("PATCH", f"/v1/jobs/{job['job_id']}", {"timeout_s": 7})).json
        assert job["target"]["timeout_s"] == job["timeout_s"] == 7


async def test_every_fault_of_a_target_is_told_with_its_place() -> None:
    async with serving() as api:
        answer = await create(api, status=400, target={"url": "http://u:p@host/", "headers": {"Host": "x"}, "timeout_s": 5}, timeout_s=6)
        assert {fault["pointer"] for fault in answer["errors"]} == {
            "/target/url",
            "/target/headers/Host",
            "/target/timeout_s",
            "/timeout_s",
        }
        for target, pointer in (({"type": "grpc"}, "/target/type"), ({"type": "http"}, "/target/url"), ({"url": URL}, "/target/type")):
            answer = await api.call("POST", "/v1/jobs", {"queue": "q", "target": target})
            assert [fault["pointer"] for fault in answer.json["errors"]] == [pointer]


async def test_batches_and_schedules_make_callbacks_too() -> None:
    async with serving() as api:
        jobs = [{"queue": "hooks", "target": {"type": "http", "url": URL}}, {"queue": "hooks"}]
        answer = await api.call("POST", "/v1/jobs:batch", {"jobs": jobs * 2})
        assert [result["job"]["target"]["type"] for result in answer.json["results"]] == ["http", "task"] * 2
        template = {"queue": "hooks", "target": {"type": "http", "url": URL}}
        schedule = await api.call("POST", "/v1/schedules", {"name": "s", "every_s": 60, "job_template": template})
        assert schedule.json["job_template"]["target"]["url"] == URL
        run = await api.call("POST", "/v1/schedules/s/runs", {})
        assert run.json["target"]["url"] == URL
        assert len(await api.claim(queue="hooks", max=10)) == 2
        async with executor(api) as socket:
            assert len(await socket.claim()) == 3


async def test_a_host_s_secret_stays_until_it_is_rotated() -> None:
    async with serving() as api:
        (first,) = (await api.call("GET", "/v1/signing-secrets?host=API.example.com")).json["secrets"]
        assert first["expires_at"] is None
        assert (await api.call("GET", "/v1/signing-secrets?host=api.example.com")).json["secrets"] == [first]
        assert (await api.call("GET", "/v1/signing-secrets?host=b.example.com")).json["secrets"][0]["secret"] != first["secret"]
        rotated = await api.call("POST", "/v1/signing-secrets:rotate", {"overlap_s": 60})
        second, old = (await api.call("GET", "/v1/signing-secrets?host=api.example.com")).json["secrets"]
        assert rotated.json == {"created_at": second["created_at"], "expires_at": None}
        assert (old["secret"], old["expires_at"] is None) == (first["secret"], False)
        for query in ("", "?host=", "?host=http://a.example", "?host=a.example:80", "?host=a%20b"):
            assert (await api.call("GET", "/v1/signing-secrets" + query)).status == 400


class Socket:
    """The executor's side of its socket."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def call(self, path: str, body: Any = None, *, status: int = 200) -> Any:
        async with self._session.post(f"http://node{path}", json=body or {}) as response:
            assert response.status == status, await response.text()
            return await response.json(content_type=None)

    async def claim(self, *, wait_s: float = 0) -> Any:
        return (await self.call("/v1/claims", {"max": 100, "wait_s": wait_s, "worker": "executor.n1"}))["jobs"]

    async def end(self, job: Any, outcome: str, **members: Any) -> Any:
        completion = {"token": job["lease_token"], "outcome": outcome, "endpoint": None, **members}
        (result,) = (await self.call("/v1/attempts:complete", {"completions": [completion]}))["results"]
        return result


@asynccontextmanager
async def executor(api: Serving, propose_later: Callable[[ExpireAttempt], None] = lambda _: None) -> AsyncIterator[Socket]:
    node = api.node.direct.node
    service = CallbackExecutorSession(node, node.dispatcher.callbacks, node.metrics, propose_later)
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/executor.sock"
        server = await serve_executor(node, service, path)
        assert stat.S_IMODE(os.stat(path).st_mode) == 0o600
        async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(path)) as session:
            yield Socket(session)
        await server.close()


async def test_the_executor_gets_what_it_needs_for_the_call() -> None:
    async with serving() as api, executor(api) as socket:
        created = await create(api, target={"headers": {"X": "1"}, "retry_on": [409]})
        (job,) = await socket.claim()
        assert job["target"] == {"url": URL, "method": "POST", "headers": {"X": "1"}, "retry_on": [409]}
        assert (job["tenant"], job["job_id"], job["payload"], job["timeout_s"]) == ("default", created["job_id"], {"a": 1}, 30)
        (secret,) = (await api.call("GET", "/v1/signing-secrets?host=api.example.com")).json["secrets"]
        assert job["signing_secrets"] == [secret["secret"]]
        headers = signed(b"{}", idempotency_key=job["idempotency_key"], at_s=1_000, secrets=job["signing_secrets"])
        assert verify(b"{}", headers, secret["secret"], now=lambda: 1_000).idempotency_key == job["idempotency_key"]


@pytest.mark.slow
async def test_a_tenant_that_waits_for_its_first_signing_key_keeps_nobody_else_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nobody_leads(_command: object) -> None:
        await asyncio.get_running_loop().create_future()

    async with serving() as api, executor(api) as socket:
        await api.call("GET", "/v1/signing-secrets?host=api.example.com")
        await api.call("PUT", "/v1/tenants/new", {})
        with monkeypatch.context() as patch:
            patch.setattr(api.node.direct.node.signing, "_propose_meta", nobody_leads)
            await create(api)
            job = {"queue": "hooks", "target": {"type": "http", "url": URL}}
            assert (await api.call("POST", "/v1/jobs", job, Wheelsched_Tenant="new")).status == 201
            jobs = await asyncio.wait_for(socket.claim(), 5)
            assert [job["tenant"] for job in jobs] == ["default"]
        (job,) = await socket.claim(wait_s=5)
        assert (job["tenant"], job["attempt"], len(job["signing_secrets"])) == ("new", 1, 1)


@pytest.mark.slow
async def test_the_first_signing_keys_of_many_tenants_share_one_log_entry() -> None:
    async with serving() as api, executor(api) as socket:
        job = {"queue": "hooks", "target": {"type": "http", "url": URL}}
        for number in range(20):
            await api.call("PUT", f"/v1/tenants/t{number}", {})
            await api.call("POST", "/v1/jobs", job, Wheelsched_Tenant=f"t{number}")
        replicas = api.node.direct.node.replicas
        before = replicas.applied_index(META_GROUP)
        jobs = []
        while len(jobs) < 20:
            jobs += await socket.claim(wait_s=5)
        assert len({job["signing_secrets"][0] for job in jobs}) == 20
        assert replicas.applied_index(META_GROUP) - before == 1


async def test_the_status_of_each_answer_is_in_the_attempts() -> None:
    async with serving() as api, executor(api) as socket:
        job_id = (await create(api, retry={"initial_backoff_s": 0}))["job_id"]
        (job,) = await socket.claim()
        error = {"type": "http-status", "message": "answered 503", "http_status": 503}
        result = await socket.end(job, "retryable_failure", endpoint="failure", http_status=503, error=error)
        assert (result["status"], result["job_id"]) == (200, job_id)
        (job,) = await socket.claim(wait_s=5)
        await socket.end(job, "timed_out", endpoint="failure", error={"type": "timeout", "message": "too late"})
        (job,) = await socket.claim(wait_s=5)
        await socket.call(f"/v1/attempts/{job['lease_token']}:release")
        (job,) = await socket.claim(wait_s=5)
        kept = {"http_status": 201, "content_type": None, "body": ""}
        assert (await socket.end(job, "succeeded", endpoint="success", http_status=201, result=kept))["job_status"] == "SUCCEEDED"
        assert (await socket.end(job, "timed_out", endpoint="failure"))["problem"]["code"] == "stale-lease"
        attempts = (await api.call("GET", f"/v1/jobs/{job_id}/attempts")).json["attempts"]
        assert [(one["outcome"], one.get("http_status"), one["worker"]) for one in attempts] == [
            ("retryable_failure", 503, "executor.n1"),
            ("timed_out", None, "executor.n1"),
            ("released", None, "executor.n1"),
            ("succeeded", 201, "executor.n1"),
        ]


async def test_what_the_executor_gives_back_is_not_counted() -> None:
    async with serving() as api, executor(api) as socket:
        await create(api)
        (job,) = await socket.claim()
        tokens = [job["lease_token"], job["lease_token"][:-1] + "9"]
        beat, unknown = (await socket.call("/v1/attempts:heartbeat", {"heartbeats": [{"token": token} for token in tokens]}))["results"]
        assert (beat["status"], beat["cancel_requested"]) == (200, False)
        assert unknown["problem"]["code"] == "stale-lease"
        assert (await socket.call(f"/v1/attempts/{job['lease_token']}:release"))["status"] == "QUEUED"
        (job,) = await socket.claim()
        assert job["attempt"] == 1


async def test_an_executor_that_hangs_up_has_its_jobs_given_back() -> None:
    async with serving() as api, executor(api) as socket:
        waiting = asyncio.create_task(socket.claim(wait_s=30))
        while not api.node.direct.node.dispatcher.callbacks.wants("default"):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        waiting.cancel()
        await create(api)
        (job,) = await socket.claim(wait_s=5)
        assert job["attempt"] == 1


async def test_the_side_door_has_no_other_calls_and_the_front_door_none_of_its() -> None:
    async with serving() as api, executor(api) as socket:
        await socket.call("/v1/jobs", {"queue": "q"}, status=404)
        await socket.call("/v1/claims", {"queues": ["q"]}, status=400)
        assert (await api.call("POST", "/v1/claims", {"max": 1})).status == 400


@pytest.mark.parametrize("message", ["returned 308 (redirect to /x/?{}); use the final URL", "cannot write to https://a.example/x?{}"])
async def test_the_last_error_of_a_target_hides_queries(message: str) -> None:
    """Any token that may read sees this error, even if the job's queue is private."""
    async with serving() as api, executor(api) as socket:
        await create(api)
        (job,) = await socket.claim()
        await socket.end(job, "fatal_failure", endpoint="alive", error={"type": "redirect", "message": message.format("a=(1);&sig=s3")})
        (target,) = (await api.call("GET", "/v1/targets")).json["targets"]
        assert target["last_error"] == message.format("hidden")


async def test_a_target_that_fails_is_listed_and_can_be_called_again() -> None:
    async with serving() as api, executor(api) as socket:
        for _ in range(12):
            await create(api)
        for _ in range(10):
            jobs = await socket.claim()
            for job in jobs:
                await socket.end(job, "retryable_failure", endpoint="busy", error={"type": "http-status", "message": "answered 429"})
        (target,) = (await api.call("GET", "/v1/targets")).json["targets"]
        assert target.pop("next_probe_at") is not None
        failed_at = target.pop("last_error_at")
        assert target == {
            "target": "https://api.example.com:443",
            "state": "open",
            "in_flight": 0,
            "waiting": 2,
            "failures": 10,
            "last_error": "answered 429",
            "failing_urls": [{"url": "https://api.example.com/paid?x=%2F", "failures": 10, "last_failed_at": failed_at}],
        }
        assert (await api.call("GET", "/v1/targets?state=closed")).json == {"targets": [], "next_cursor": None}
        assert (await api.call("GET", "/v1/targets?state=shut")).status == 400
        metrics = (await api.call("GET", "/metrics")).body.decode()
        assert "wheelsched_breaker_open 1.0" in metrics
        assert "wheelsched_callbacks_waiting 2.0" in metrics
        assert 'wheelsched_callback_requests_total{outcome="retryable_failure"} 10.0' in metrics
        reset = await api.call("POST", "/v1/targets:reset", {"target": "https://API.example.com/any"})
        assert (reset.status, reset.json["state"]) == (200, "closed")
        assert len(await socket.claim(wait_s=5)) == 2
        assert (await api.call("POST", "/v1/targets:reset", {"target": "https://b.example.com"})).status == 404
        assert (await api.call("POST", "/v1/targets:reset", {"target": "api.example.com"})).status == 400


async def test_a_virtual_clock_goes_on_without_ending_the_calls_under_way() -> None:
    async with serving() as api, executor(api) as socket:
        await create(api)
        (job,) = await socket.claim()
        assert (await api.call("POST", "/v1/clock:advance", {"by_s": 86_400})).status == 200
        heartbeat = {"heartbeats": [{"token": job["lease_token"]}]}
        assert (await socket.call("/v1/attempts:heartbeat", heartbeat))["results"][0]["status"] == 200
        assert (await api.call("POST", "/v1/clock:advance", {"by_s": 86_400})).status == 200
        assert (await socket.end(job, "succeeded", endpoint="success"))["job_status"] == "SUCCEEDED"


async def test_a_call_that_is_over_for_the_node_holds_no_place() -> None:
    """The executor hears it from a heartbeat, breaks the call off and says no more of it."""
    async with serving() as api, executor(api) as socket:
        targets = api.node.direct.node.dispatcher.callbacks.targets
        await create(api)
        (job,) = await socket.claim()
        await api.call("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})
        assert targets.in_flight == 1
        heartbeat = {"heartbeats": [{"token": job["lease_token"]}]}
        assert (await socket.call("/v1/attempts:heartbeat", heartbeat))["results"][0]["problem"]["code"] == "stale-lease"
        assert targets.in_flight == 0


async def test_a_call_that_nobody_speaks_of_any_more_holds_no_place(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving() as api, executor(api) as socket:
        await create(api)
        assert len(await socket.claim()) == 1
        monkeypatch.setattr(node_callbacks, "SILENT_S_MAX", -1)
        monkeypatch.setattr(node_callbacks, "CHECK_INTERVAL_S", 0)
        await socket.claim()
        assert api.node.direct.node.dispatcher.callbacks.targets.in_flight == 0


async def test_a_callback_that_cannot_be_encoded_uses_an_attempt_and_the_others_are_handed_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_for_one(row: bytes) -> StoredCallbackTarget:
        if b"/bad" in row:
            raise ValueError("a bad value")
        return decode_target(row)

    monkeypatch.setattr("wheelsched.api.executor_api.decode_target", fail_for_one)
    expired: list[ExpireAttempt] = []
    async with serving() as api, executor(api, expired.append) as socket:
        bad = await create(api, target={"url": "https://api.example.com/bad"})
        good = await create(api)
        with capture_logs():
            assert [job["job_id"] for job in await socket.claim()] == [good["job_id"]]
        assert [f"job_{command.job_id.hex()}" for command in expired] == [bad["job_id"]]


async def test_a_queue_s_retry_on_applies_to_jobs_that_are_already_waiting() -> None:
    async with serving() as api, executor(api) as socket:
        await create(api, target={"retry_on": [409]})
        assert (await api.call("PUT", "/v1/queues/hooks", {"retry_on": [404, 401, 404]})).json["settings"]["retry_on"] == [401, 404]
        (job,) = await socket.claim()
        assert sorted(job["target"]["retry_on"]) == [401, 404, 409]
        assert "retry_on" not in (await api.call("PUT", "/v1/queues/hooks", {"retry_on": []})).json["settings"]
        for statuses in ([500], [404] * 21, 404):
            assert (await api.call("PUT", "/v1/queues/hooks", {"retry_on": statuses})).status == 400


@pytest.mark.parametrize(
    ("fields", "settings", "may_wait"),
    [
        ({}, {}, True),
        ({"timing": {"class": "precise"}}, {}, False),
        ({"start_deadline_s": 60}, {}, False),
        ({}, {"rate_per_s": 5}, False),
        ({}, {"max_concurrency": 5}, False),
        ({}, {"rate_per_key_per_s": 5}, False),
    ],
)
async def test_only_a_flexible_call_without_a_deadline_or_limit_may_wait(fields: Any, settings: Any, may_wait: bool) -> None:
    async with serving() as api, executor(api) as socket:
        await api.call("PUT", "/v1/queues/hooks", settings)
        await create(api, **{"timing": {"class": "flexible", "window_s": 1}} | fields)
        await api.node.direct.advance(s=1)
        (job,) = await socket.claim(wait_s=5)
        assert job.get("may_wait", False) is may_wait


async def test_a_private_queue_hides_header_values_and_the_query(tmp_path: Path) -> None:
    target = {"type": "http", "url": "https://a.example/in?key=confidential", "headers": {"A": "confidential", "B": {"secret": "name"}}}
    job = {"queue": "hooks", "target": target}
    async with open_callers(tmp_path) as callers:
        reader, operator = await callers.token("read"), await callers.token("read", "operate")
        await callers.ok("PUT", "/v1/queues/hooks", {"private": True}, tenant="acme")
        job_id = (await callers.ok("POST", "/v1/jobs", job, tenant="acme"))["job_id"]
        for name, template in (("plain", job), ("flow", {"queue": "flows", "tasks": {"call": job}})):
            await callers.ok("PUT", f"/v1/schedules/{name}", {"job_template": template}, tenant="acme")
        await callers.ok("POST", "/v1/schedules/plain/runs", tenant="acme")
        for path in (f"jobs/{job_id}", "jobs", "jobs?view=basic", "schedules", "schedules/plain", "schedules/flow", "schedules/plain/runs"):
            hidden, shown = [(await callers.call("GET", f"/v1/{path}", token=token)).text for token in (reader, operator)]
            assert "/in?hidden" in hidden and '{"A":"hidden","B":{"secret":"name"}}' in hidden and "confidential" not in hidden, path
            assert "key=confidential" in shown and '"A":"confidential"' in shown, path


@pytest.mark.parametrize(
    ("outcome", "error", "retry_on"),
    [
        ("timed_out", {"type": "timeout"}, [409]),
        ("retryable_failure", {"type": "connection"}, [409]),
        ("retryable_failure", {"type": "http-status", "http_status": 504}, [409]),
        ("retryable_failure", {"type": "http-status", "http_status": 500}, []),
    ],
)
async def test_409_is_retried_once_an_attempt_has_got_no_response(outcome: str, error: Any, retry_on: list[int]) -> None:
    async with serving() as api, executor(api) as socket:
        job_id = (await create(api))["job_id"]
        (job,) = await socket.claim()
        assert not job["target"].get("retry_on")
        for ending in ((outcome, error), ("retryable_failure", {"type": "http-status", "http_status": 409})):
            await socket.end(job, ending[0], error=ending[1])
            await api.call("POST", f"/v1/jobs/{job_id}:run", {})
            (job,) = await socket.claim()
            assert job["target"].get("retry_on", []) == retry_on
