"""Calls every route with a token for each single scope, and looks for other callers' content and for their targets' secrets.

The callbacks are really sent, to a receiver that echoes their requests in successes, errors and redirects.
"""

from __future__ import annotations

import json
import tempfile
from itertools import count
from urllib.parse import quote

import aiohttp
import pytest
from structlog.testing import capture_logs

from tests.harness.callers import open_callers
from tests.integration.callbacks.test_api import Socket
from tests.integration.tenants.every_route import requests_to
from tests.support.threaded_servers import http_server
from wheelsched.api.routes import ROUTES
from wheelsched.api.server import serve_executor
from wheelsched.client.encoding import decode
from wheelsched.core.schemas.executor import ClaimedCallback
from wheelsched.executor.connections.address_policy import networks
from wheelsched.executor.connections.dns import DnsResolver
from wheelsched.executor.host_secrets import CallbackHostSecretCache
from wheelsched.executor.outcomes import end_of
from wheelsched.executor.sender import CallbackSender
from wheelsched.services.callbacks.executor_handoff import CallbackExecutorSession

pytestmark = pytest.mark.slow

CONTENT, SECRET = "xyzzy", "frobozz"
PATH = f"/{SECRET}12345678x/{SECRET}-in-the-path"
QUERY = f"{PATH}?order=12345678&api_key={SECRET}%2Fquery"
HEADERS = {"Authorization": f"Bearer {SECRET}/bearer", "X-Custom": f"{SECRET}-custom", "Cookie": f"a=1; id={SECRET}-cookie"}
CLAIMS = {"POST /v1/claims", "POST /v1/queues/{queue}:claim", "GET /v1/blobs/{payload_ref}"}
BY_LEASE = {"GET /v1/jobs/{job_id}", "GET /v1/jobs/{job_id}/result"}
_tenant_numbers = count()


def echo(request):
    """Respond with the status that the path names, and repeat the request whole and in parts. A result would keep the path."""
    url = request.path.replace(f"/200{PATH}", "/200")
    parts = {"key": f"{SECRET}/query", "token": f"{SECRET}/bearer", "cookie": f"{SECRET}-cookie", "custom": HEADERS["X-Custom"]}
    body = json.dumps({"order": "12345678", "url": url, **parts}).encode()
    head = f"HTTP/1.1 {request.path[1:4]} Echo\r\nLocation: /login?next={quote(url, safe='')}\r\nContent-Length: {len(body)}"
    return f"{head}\r\nContent-Type: text/plain; key={parts['key']}\r\nConnection: close\r\n\r\n".encode() + body


class Team:
    """A new tenant, with content and secrets wherever they can be stored."""

    def __init__(self, callers, receiver):
        self.callers, self.receiver, self.tenant = callers, receiver, f"team{next(_tenant_numbers)}"
        self.jobs, self.leases, self.schedules, self.blob = {}, [], ["plain", "flow"], ""

    async def ok(self, method, path, body=None):
        return await self.callers.ok(method, path, body, tenant=self.tenant)

    def callback(self, status):
        return {"queue": "orders", "target": {"type": "http", "url": f"{self.receiver.url}/{status}{QUERY}", "headers": HEADERS}}

    async def create(self, name, body):
        self.jobs[name] = (await self.ok("POST", "/v1/jobs", {"queue": "orders", "payload": CONTENT} | body))["job_id"]

    async def fill(self):
        await self.callers.ok("PUT", f"/v1/tenants/{self.tenant}")
        for status in (200, 302, 400):
            await self.create(status, self.callback(status))
        flow = {"tasks": {"call": self.callback(200), "next": {"queue": "payments", "after": ["call"]}}}
        await self.create("flow", flow)
        await self.create("dead flow", {"tasks": {"call": self.callback(400)}})
        await self.callers.node.while_running(self._send_callbacks(5))
        (step,) = (await self.ok("POST", "/v1/queues/payments:claim", {"lease_s": 600}))["jobs"]
        self.leases.append(step["lease_token"])
        await self.ok("POST", f"/v1/attempts/{step['lease_token']}:checkpoint", {"state": CONTENT})
        self.jobs["call"] = (await self.ok("GET", f"/v1/jobs/{self.jobs['flow']}"))["tasks"]["call"]["job_id"]
        await self.create("their parent", {"wait_for_children": True, "job_key": "parent"})
        await self.create("our nested parent", self.callback(200) | {"delay_s": 9_000, "job_key": "flow"})
        await self.create("due", {})
        self.blob = (await self.ok("POST", "/v1/blobs", CONTENT))["payload_ref"]
        for name, template in (("plain", self.callback(200)), ("flow", {"queue": "orders", **flow})):
            await self.ok("PUT", f"/v1/schedules/{name}", {"cron": "0 0 29 2 *", "job_template": template | {"payload": CONTENT}})
        rewrite = {"from": f"https://old.example.com{PATH}", "to": f"https://new.example.com{PATH}"}
        await self.ok("PATCH", "/v1/queues/orders", {"callback_rewrites": [rewrite]})
        await self.ok("PUT", "/v1/sinks/1", {"url": f"{self.receiver.url}/400{QUERY}", "headers": HEADERS, "queues": ["none"]})
        return self

    async def _send_callbacks(self, callback_count):
        """Do the executor's work for the callbacks that are due."""
        node = self.callers.node.node
        sender = CallbackSender(allowed=networks(["127.0.0.0/8"]), hosts=CallbackHostSecretCache(""), names=DnsResolver(threads=1))
        with tempfile.TemporaryDirectory() as folder:
            service = CallbackExecutorSession(node, node.dispatcher.callbacks, node.metrics, lambda _: None)
            server = await serve_executor(node, service, f"{folder}/socket")
            async with sender, aiohttp.ClientSession(connector=aiohttp.UnixConnector(f"{folder}/socket")) as session:
                while callback_count:
                    for claimed in await Socket(session).claim(wait_s=5):
                        job = decode(json.dumps(claimed).encode(), ClaimedCallback)
                        report = end_of(job.lease_token, await sender.call(job), retry_on=(), now_s=0, jitter=0)
                        await Socket(session).call("/v1/attempts:complete", {"completions": [report.body()]})
                        callback_count -= job.tenant == self.tenant
            await server.close()


async def call_every_route(callers, receiver, scopes, *, with_lease=False):
    """Return the routes whose responses have had content, and those that have had a secret."""
    with_content, with_secret, team = set(), set(), None
    for route in sorted(ROUTES, key=lambda route: route.method != "GET"):
        if with_lease and route.method != "GET" and route.tag != "jobs":
            continue
        if team is None:
            team = await Team(callers, receiver).fill()
            token = await callers.token(*scopes, tenant=None if "monitor" in scopes else team.tenant)
            lease = {"Wheelsched_Lease": team.leases[0]} if with_lease else {}
        has_changed = False
        for path, body in requests_to(route, team):
            called = await callers.call(route.method, path, body, token=token, tenant=team.tenant, **lease)
            assert called.status < 500, (path, body, called)
            for marker, routes in ((CONTENT, with_content), (SECRET, with_secret)):
                if marker in called.text + called.headers:
                    routes.add(f"{route.method} {route.path}")
            has_changed |= route.method != "GET" and called.status < 300
        if has_changed:
            team = None
    return with_content, with_secret


@pytest.fixture
def receiver():
    with http_server("127.0.0.1", echo) as server:
        yield server


@pytest.mark.parametrize(("scope", "expected"), [("produce", set()), ("work", CLAIMS), ("operate", set()), ("monitor", set())])
async def test_without_read_a_token_sees_only_what_it_sends_or_claims(tmp_path, receiver, scope, expected):
    async with open_callers(tmp_path) as callers:
        assert await call_every_route(callers, receiver, [scope]) == (expected, set())


async def test_a_lease_shows_content_but_no_secret_and_only_where_it_is_verified(tmp_path, receiver):
    async with open_callers(tmp_path) as callers:
        with_content, with_secret = await call_every_route(callers, receiver, ["work", "produce"], with_lease=True)
    assert "GET /v1/jobs/{job_id}" in with_content and with_content <= CLAIMS | BY_LEASE and not with_secret


async def test_a_viewer_the_audit_log_and_the_nodes_log_have_no_secret(tmp_path, receiver):
    with capture_logs() as logs:
        async with open_callers(tmp_path) as callers:
            with_content, with_secret = await call_every_route(callers, receiver, ["read"])
            audit = (await callers.call("GET", "/v1/audit")).text
    assert "GET /v1/jobs" in with_content and not with_secret
    assert "/400/…hidden…/…hidden…?hidden" in audit and SECRET not in audit + repr(logs)


async def test_only_an_operator_sees_the_secrets_and_a_result_keeps_its_ids(tmp_path, receiver):
    async with open_callers(tmp_path) as callers:
        team = await Team(callers, receiver).fill()
        viewer, operator = [await callers.token(*scopes, tenant=team.tenant) for scopes in (["read"], ["read", "operate"])]
        result = f"/v1/jobs/{team.jobs[200]}/result"
        for path in (result, f"/v1/jobs/{team.jobs[400]}", "/v1/schedules/plain", "/v1/schedules/flow", "/v1/sinks/1"):
            assert HEADERS["X-Custom"] in (await callers.call("GET", path, token=operator)).text, path
        for path in (f"/v1/jobs/{team.jobs[400]}", "/v1/schedules/plain", "/v1/sinks/1", "/v1/queues/orders"):
            assert PATH in (await callers.call("GET", path, token=operator)).text, path
        body = json.loads((await callers.ok("GET", result, token=viewer))["body"])
        assert (body["order"], body["custom"]) == ("12345678", "*" * len(HEADERS["X-Custom"]))


async def test_a_target_that_was_read_with_its_masks_cannot_be_stored(tmp_path, receiver):
    async with open_callers(tmp_path) as callers:
        team = await Team(callers, receiver).fill()
        viewer = await callers.token("read", tenant=team.tenant)
        target = (await callers.ok("GET", f"/v1/jobs/{team.jobs[400]}", token=viewer))["target"]
        template = (await callers.ok("GET", "/v1/schedules/flow", token=viewer))["job_template"]
        sink = await callers.ok("GET", "/v1/sinks/1", token=viewer)
        rewrites = (await callers.ok("GET", "/v1/queues/orders", token=viewer))["settings"]["callback_rewrites"]
        without_query = target["url"].partition("?")[0]
        for method, path, body in (
            ("POST", "/v1/jobs", {"queue": "orders", "target": {"type": "http", "url": without_query}}),
            ("POST", "/v1/jobs", {"queue": "orders", "target": {"type": "http", "url": quote(without_query, safe=":/")}}),
            ("POST", "/v1/jobs", {"queue": "orders", "target": {"type": "http", "url": f"{receiver.url}?hidden"}}),
            ("PATCH", "/v1/queues/copy", {"callback_rewrites": rewrites}),
            ("POST", "/v1/jobs", {"queue": "orders", "target": target | {"headers": {}}}),
            ("POST", "/v1/jobs", {"queue": "orders", "target": target | {"url": receiver.url}}),
            ("PUT", "/v1/schedules/copy", {"job_template": template}),
            ("PUT", "/v1/sinks/copy", {"url": sink["url"], "headers": sink["headers"]}),
        ):
            called = await callers.call(method, path, body, tenant=team.tenant)
            assert called.status == 400 and "in place of a secret" in called.text, called


async def test_an_error_about_a_url_quotes_neither_its_password_nor_its_query(tmp_path):
    async with open_callers(tmp_path) as callers:
        called = await callers.call("PUT", "/v1/sinks/a", {"url": f"https://ada:{SECRET}@a.example/?k={SECRET}"})
    assert called.status == 400 and "a.example" in called.text and SECRET not in called.text


async def test_a_producer_gets_its_own_payload_back_from_a_retry_and_a_manual_run(tmp_path):
    async with open_callers(tmp_path) as callers:
        token = await callers.token("produce")
        await callers.ok("PUT", "/v1/schedules/report", {"job_template": {"queue": "q", "payload": CONTENT}}, tenant="acme")
        for path, body in (("/v1/jobs", {"queue": "q", "payload": "mine"}), ("/v1/schedules/report/runs", {"payload": "mine"})):
            responses = [await callers.call("POST", path, body, token=token, Idempotency_Key="k") for _ in range(2)]
            assert [(each.status, each.json["payload"]) for each in responses] == [(201, "mine"), (200, "mine")]


async def test_the_monitor_scope_is_only_for_a_cluster_token(tmp_path):
    async with open_callers(tmp_path) as callers:
        called = await callers.call("POST", "/v1/tokens", {"name": "prometheus", "scopes": ["monitor"]})
    assert called.status == 400 and "--cluster" in called.text
