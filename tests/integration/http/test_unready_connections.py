"""An unready node closes its connections, so that a load balancer that routes connections can send their clients elsewhere."""

import json

import pytest

from tests.harness.serving import serving
from wheelsched.core.errors import Unavailable

JOB = {"queue": "mail"}


async def post(wire, path, body):
    wire.request("POST", path, json.dumps(body).encode(), Content_Type="application/json")
    return await wire.answer()


async def connect(served):
    wire = await served.wire()
    assert "connection" not in (await post(wire, "/v1/jobs", JOB)).headers
    return wire


def sweep(served, *, is_ready):
    served.node.reasons = () if is_ready else ("the disk is nearly full",)
    served.server._sweep_handle.cancel()
    served.server._sweep()
    served.server._sweep_handle.cancel()


@pytest.mark.parametrize(
    ("path", "body"), [("/v1/jobs", JOB), ("/v1/jobs:batch", {"jobs": [JOB]}), ("/v1/queues/idle:claim", {"wait_s": 0})]
)
async def test_an_unready_node_closes_a_connection_after_its_next_response(path, body):
    async with serving() as served:
        wire = await connect(served)
        sweep(served, is_ready=False)
        response = await post(wire, path, body)
        assert response.status < 300 and response.headers["connection"] == "close"
        assert await wire.reader.read() == b""


async def test_a_new_connection_to_an_unready_node_lasts_until_the_next_sweep():
    async with serving() as served:
        sweep(served, is_ready=False)
        wire = await connect(served)
        sweep(served, is_ready=False)
        assert (await post(wire, "/v1/jobs", JOB)).headers["connection"] == "close"


async def test_pipelined_requests_get_their_responses_before_the_connection_closes():
    async with serving() as served:
        wire = await connect(served)
        sweep(served, is_ready=False)
        wire.send(b"GET /livez HTTP/1.1\r\nHost: test\r\n\r\n" * 2)
        assert [(await wire.answer()).headers.get("connection") for _ in range(2)] == [None, "close"]


async def test_a_node_that_is_ready_again_keeps_its_connections_even_when_overloaded():
    async with serving() as served:
        wire = await connect(served)
        sweep(served, is_ready=False)
        sweep(served, is_ready=True)
        served.node.admission = Unavailable("the node is overloaded", retry_after_s=1)
        response = await post(wire, "/v1/jobs", JOB)
        assert response.status == 503 and "connection" not in response.headers
