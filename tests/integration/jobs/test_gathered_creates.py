"""Simultaneous single creates share a pass through the API, and each gets what it would have got alone or in a batch."""

import asyncio
import json
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.cluster import GROUP_COUNT, open_test_cluster
from tests.harness.http import _apis, call, open_api
from tests.harness.node import open_test_node
from tests.harness.process import share
from tests.harness.serving import Answer
from wheelsched.api import HttpServer, gathering
from wheelsched.api.codec.job_spec import PLAIN
from wheelsched.api.codec.legacy_fingerprints import format_0_fingerprint
from wheelsched.api.connection import HttpConnection
from wheelsched.api.routes import ROUTES
from wheelsched.core.ids import group_of, keyed_job_id
from wheelsched.model.commands import Create

pytestmark = pytest.mark.slow

JOB = {"queue": "mail"}
TRACE = "00-4bf92f3577b34da6a3ce929d0e0e47{:02x}-00f067aa0ba902b7-01"
# The compiled parser of request heads does not know this header, so the request goes to aiohttp's.
PARSERS = pytest.mark.parametrize("extra", [{}, {"Sec_Fetch_Mode": "cors"}], ids=["plain", "parsed"])


@pytest.fixture(autouse=True)
def without_spans(monkeypatch):
    """A sampled request is not gathered once any earlier test has imported OpenTelemetry."""
    monkeypatch.setattr("wheelsched.tracing.is_on", lambda: False)


class Line(asyncio.Transport):
    """A connection without a socket, so that a test decides which requests arrive in one iteration of the event loop."""

    def __init__(self, server):
        super().__init__()
        self.responses, self.is_closed = asyncio.Queue(), asyncio.Event()
        self.connection = HttpConnection(server, asyncio.get_running_loop())
        self.connection.connection_made(self)

    def send(self, body, path="/v1/jobs", **headers):
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items() if value is not None)
        self.connection.data_received(f"POST {path} HTTP/1.1\r\nHost: test\r\n{lines}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        return self

    def write(self, data):
        head, _, body = data.partition(b"\r\n\r\n")
        status, *lines = head.decode().split("\r\n")
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        self.responses.put_nowait(Answer(int(status.split()[1]), headers, body))

    def is_closing(self):
        return self.is_closed.is_set()

    def close(self):
        if not self.is_closed.is_set():
            self.is_closed.set()
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)


class Front:
    """A node's HTTP server during an `async with` block. `proposed` has the number of commands in each proposal."""

    def __init__(self, node):
        self.node, self.proposed = node, []
        self.server = HttpServer(node, _apis.get(node) or open_api(node), node)
        propose_many = node.propose_many
        node.propose_many = lambda commands: (self.proposed.append(len(commands)), propose_many(commands))[1]

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.server.close()

    async def lines(self, count):
        lines = [Line(self.server) for _ in range(count)]
        await asyncio.sleep(0)
        return lines

    async def together(self, requests):
        """Send (body, headers) pairs at once, and return their responses."""
        lines = [line.send(body, **headers) for line, (body, headers) in zip(await self.lines(len(requests)), requests, strict=True)]
        return [await line.responses.get() for line in lines]


FIELDS = {
    "queue": ["mail", "mail", "retried", "ordered", "no spaces", 7],
    "payload": [None, {"to": "é", "n": [1, 2.5]}, "x" * 10_000, "x" * 70_000],
    "delay_s": [0, 1.5, 7_200, -1, 10**9],
    "run_at": ["2026-02-01T00:00:00+01:00", "soon"],
    "priority": ["bulk", "critical", "urgent"],
    "labels": [{"task": "shop.send"}, {"task": 1}],
    "retry": [{"max_attempts": 3}, {"max_attempts": 0}],
    "job_key": ["order 1", "order 2", ""],
    "on_conflict": ["keep", "replace"],
    "payload_ref": ["blob_" + "0" * 44],
    "parent": ["job_" + "0" * 32],
    "unknown": [1],
}
CHANGES = st.lists(st.sampled_from([(name, value) for name, values in FIELDS.items() for value in values]), max_size=3)
KEYS = st.sampled_from([None, None, "a", "b", "wheelsched-retry:c", "wheelsched-retry:0123456789ab0001 d"])
# Simultaneous requests have no order, and a flow is proposed by itself. So it has no key that it could compete for.
FLOW = ({"queue": "mail", "tasks": {"one": {}, "two": {"after": ["one"]}}}, None)
REQUESTS = st.lists(st.tuples(CHANGES.map(lambda changes: JOB | dict(changes)), KEYS) | st.just(FLOW), min_size=2, max_size=8)


async def alone(front, requests):
    responses = [(await front.together([(body, {"Idempotency_Key": key})]))[0] for body, key in requests]
    return [(response.status, response.json) for response in responses]


async def gathered(front, requests):
    responses = await front.together([(body, {"Idempotency_Key": key}) for body, key in requests])
    return [(response.status, response.json) for response in responses]


async def batched(front, requests):
    jobs = [body | ({"idempotency_key": key} if key else {}) for body, key in requests]
    (response,) = await front.together([({"jobs": jobs}, {"path": "/v1/jobs:batch"})])
    return [(result["status"], result.get("job") or result["problem"]) for result in response.json["results"]]


async def outcomes(node, way, requests):
    """Send the requests one way. Return their results and the stored jobs, with ids numbered in the order of their appearance."""
    async with Front(node) as front:
        await call(node, "PUT", "/v1/queues/retried", {"retry": {"max_attempts": 9}})
        await call(node, "PUT", "/v1/queues/ordered", {"ordered_keys": True})
        results = await way(front, requests)
    stored = [await call(node, "GET", f"/v1/jobs/{body['job_id']}") for status, body in results if status < 300]
    # An existing job is read after the whole group, which may have replaced it. A batch leaves out a flow's tasks.
    results = [(status, body["job_id"] if status == 200 else body | {"tasks": None, "request_id": None}) for status, body in results]
    numbers = {}
    return re.sub(r"job_[0-9a-f]{32}", lambda match: str(numbers.setdefault(match[0], len(numbers))), json.dumps([results, stored]))


@settings(max_examples=share(60), deadline=None)
@given(requests=REQUESTS)
def test_requests_get_the_same_jobs_and_errors_alone_gathered_and_in_a_batch(requests):
    async def send(way):
        async with open_test_node(settings={"cluster": {"group_count": 2}}) as test_node:
            return json.loads(await outcomes(test_node.node, way, requests))

    expected = asyncio.run(send(alone))
    assert asyncio.run(send(gathered)) == expected
    assert asyncio.run(send(batched)) == expected


@PARSERS
async def test_a_group_shares_one_proposal_and_each_request_keeps_its_id_trace_and_status(extra):
    bodies = [JOB, b'{"queue":', JOB | {"job_key": "k", "labels": {"task": "t"}}, b'{"queue":"\xff"}', JOB, JOB]
    keys = ["a", "b", "c", "d", "bad key", None]
    headers = [
        {"Idempotency_Key": key, "X_Request_Id": f"r{n}", "traceparent": TRACE.format(n), "User_Agent": f"app/{n}", **extra}
        for n, key in enumerate(keys)
    ]
    async with open_test_node() as test_node, Front(test_node.node) as front:
        responses = await front.together([*zip(bodies, headers, strict=True)])
        assert front.proposed == [3]
        assert [response.status for response in responses] == [201, 400, 201, 400, 400, 201]
        for number, response in enumerate(responses):
            assert response.headers["x-request-id"] == f"r{number}"
            if response.status == 400:
                assert response.json["request_id"] == f"r{number}"
            else:
                assert response.headers["location"] == f"/v1/jobs/{response.json['job_id']}"
        claimed = await call(front.node, "POST", "/v1/queues/mail:claim", {"max": 9})
        traces = {job["job_id"]: job["traceparent"] for job in claimed["jobs"]}
        assert traces == {responses[number].json["job_id"]: TRACE.format(number) for number in (0, 2, 5)}
        index, route = next((index, route) for index, route in enumerate(ROUTES) if route.operation_id == "jobs_create")
        assert front.server.api.counters.of(index).statuses == {201: 3, 400: 3}
        assert not route.is_gated and route.check_lease is None, "`Api.handle_creates` would have to check these too"


@PARSERS
async def test_callers_do_not_share_a_group(extra):
    async with open_test_node() as test_node, Front(test_node.node) as front:
        await call(front.node, "PUT", "/v1/tenants/acme", {})
        callers = [{}, {"Wheelsched_Tenant": "acme"}, {"Wheelsched_Tenant": "nobody"}, {"Content_Type": "text/plain"}]
        responses = await front.together([(JOB, caller | extra) for caller in callers * 2])
        assert [response.status for response in responses] == [201, 201, 404, 415] * 2
        assert len({response.headers["x-request-id"] for response in responses}) == 8
        assert front.proposed == [2, 2]
        listed = await call(front.node, "GET", "/v1/jobs", Wheelsched_Tenant="acme")
        assert {job["job_id"] for job in listed["jobs"]} == {responses[1].json["job_id"], responses[5].json["job_id"]}


async def test_a_restricted_token_is_checked_for_each_request(tmp_path):
    (tmp_path / "admin").write_text(admin := "wst_" + "a" * 43)
    auth = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}}
    async with open_test_node(settings=auth) as test_node, Front(test_node.node) as front:
        token = {"name": "app", "scopes": ["produce"], "queues": ["mail"]}
        made = await call(front.node, "POST", "/v1/tokens", token, Authorization=f"Bearer {admin}")
        own = {"Authorization": f"Bearer {made['token']}"}
        orphan = JOB | {"parent": "job_" + "0" * 32}
        responses = await front.together([(JOB, own), ({"queue": "other"}, own), (orphan, own), (JOB, {}), (JOB, own)])
        assert [response.status for response in responses] == [201, 403, 404, 401, 201]


@pytest.mark.virtual_time
async def test_each_request_is_counted_against_the_quota():
    async with open_test_node() as test_node, Front(test_node.node) as front:
        await call(front.node, "PUT", "/v1/tenants/default", {"creates_per_s": 3})
        responses = await front.together([(JOB, {})] * 5)
        assert [(response.status, "retry-after" in response.headers) for response in responses] == [(201, False)] * 3 + [(429, True)] * 2
        assert front.server.api.shared.rejections.by_quota["creates_per_s"] == 2


@pytest.mark.parametrize("way", [alone, gathered, batched])
async def test_a_key_that_format_0_stored_is_recognised_beside_a_bad_request(way):
    job_id, fingerprint = keyed_job_id("default", "old"), format_0_fingerprint(json.dumps(JOB).encode())
    async with open_test_node() as test_node, Front(test_node.node) as front:
        await front.node.propose(Create(job_id, "default", "mail", 1, -1, 0, 0, 0, PLAIN.row, b"null", fingerprint))
        results = await way(front, [({"queue": 7}, None), (JOB, "old"), (JOB | {"payload": 1}, "old"), (JOB, "new")])
        assert [status for status, _ in results] == [400, 200, 422, 201]


async def test_a_group_has_a_limited_size(monkeypatch):
    monkeypatch.setattr(gathering, "CREATES_MAX", 3)
    async with open_test_node() as test_node, Front(test_node.node) as front:
        await front.together([(JOB, {})] * 4)
        await front.together([(JOB | {"payload": "x" * 60_000}, {})] * 3)
        monkeypatch.setattr(gathering, "GROUP_BYTES_MAX", 130_000)
        await front.together([(JOB | {"payload": "x" * 60_000}, {})] * 3)
        assert front.proposed == [3, 1, 3, 2, 1]


@PARSERS
async def test_a_connection_that_is_lost_closes_or_pipelines_does_not_disturb_the_others(extra):
    async with open_test_node() as test_node, Front(test_node.node) as front:
        lost, half_closed, pipelining = [line.send(JOB, **extra) for line in await front.lines(3)]
        if lost.connection.is_idle:
            await asyncio.sleep(0)  # If aiohttp parsed the requests, the connections' tasks add them to the group.
        lost.connection.connection_lost(ConnectionResetError())
        assert half_closed.connection.eof_received()
        pipelining.send({"queue": "second"}).send({"queue": "no spaces"})
        assert (await half_closed.responses.get()).status == 201
        await half_closed.is_closed.wait()
        responses = [await pipelining.responses.get() for _ in range(3)]
        assert [response.json.get("queue") for response in responses] == ["mail", "second", None]
        assert lost.responses.empty() and front.proposed == [2, 1]


@PARSERS
async def test_a_draining_server_responds_to_a_group_before_it_closes_the_connections(extra):
    async with open_test_node() as test_node, Front(test_node.node) as front:
        lines = [line.send(JOB, **extra) for line in await front.lines(2)]
        await front.server.drain(30)
        responses = [line.responses.get_nowait() for line in lines]
        assert [(response.status, response.headers["connection"]) for response in responses] == [(201, "close")] * 2
        assert all(line.is_closing() for line in lines)


@pytest.mark.virtual_time
async def test_a_create_does_not_wait_for_the_leader_of_another_in_its_group():
    async with open_test_cluster() as cluster:
        leaders = {group: cluster.leader_of(group) for group in range(GROUP_COUNT)}
        other = next(leader for leader in leaders.values() if leader != leaders[0])
        keys = {leaders[group_of(keyed_job_id("default", key), GROUP_COUNT)]: key for key in map(str, range(100))}
        async with Front(cluster.face(leaders[0])) as front:
            cluster.isolate(other)
            slow, quick = await front.lines(2)
            slow.send(JOB, Idempotency_Key=keys[other])
            quick.send(JOB, Idempotency_Key=keys[leaders[0]])
            assert (await quick.responses.get()).status == 201
            assert slow.responses.empty()
            cluster.heal()
            await slow.responses.get()
            retried = await front.together([(JOB, {"Idempotency_Key": keys[node]}) for node in (leaders[0], other)])
            assert retried[0].status == 200 and retried[1].status in (200, 201)
            assert len((await cluster.call(leaders[0], "GET", "/v1/jobs"))["jobs"]) == 2
