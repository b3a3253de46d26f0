"""A request that fails, in whole or in part, must not keep its body in the node's memory."""

import asyncio
import gc
import json
import weakref

import pytest

from tests.harness.serving import serving
from tests.support.garbage import leaving_no_garbage

ITEM, COUNT = "x" * 50_000, 20
STALE = {"token": "stale", "outcome": "succeeded", "result": ITEM}
BAD_SCHEDULE = {"name": "not a name", "every_s": 5, "job_template": {"queue": "mail", "payload": ITEM}}


async def disconnect(served, wire):
    """Close the only connection. Return a weak reference to its task, which lives as long as the node's side of it."""
    (task,) = (connection.task for connection in served.server._connections)
    wire.close()
    await asyncio.wait([task])
    await asyncio.sleep(0)
    return weakref.ref(task)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "field", "item"),
    [
        ("/v1/jobs:batch", "jobs", {"queue": "not a name", "payload": ITEM}),
        ("/v1/schedules:batch", "schedules", BAD_SCHEDULE),
        ("/v1/attempts:complete", "completions", STALE),
    ],
    ids=["jobs", "schedules", "completions"],
)
async def test_a_batch_with_failed_items_is_freed(path, field, item):
    async with serving() as served, leaving_no_garbage(COUNT * len(ITEM) // 2):
        answer = await served.call("POST", path, {field: [item] * COUNT})
        assert [result["status"] >= 400 for result in answer.json["results"]] == [True] * COUNT


@pytest.mark.slow
async def test_a_request_whose_client_has_gone_is_freed():
    body = json.dumps({"wait_s": 60, "completions": [STALE] * COUNT}).encode()
    async with serving() as served:
        async with leaving_no_garbage(len(body) // 2):
            wire = await served.wire()
            wire.request("POST", "/v1/queues/mail:claim", body, Content_Type="application/json")
            await served.node.waiting.wait()
            task = await disconnect(served, wire)
        assert task() is None


@pytest.mark.slow
async def test_a_rejected_upload_is_freed():
    async with serving() as served:
        wire = await served.wire()
        wire.request("POST", "/v1/blobs?by_content=maybe", b"data")
        assert (await wire.answer()).status == 400
        task = await disconnect(served, wire)
        gc.collect()
        assert task() is None


@pytest.mark.slow
@pytest.mark.parametrize(("path", "remedy"), [(b"/v1/jobs:batch", "split it"), (b"/v1/blobs", "store large data elsewhere")])
async def test_only_a_batch_that_is_too_large_is_told_to_split(path, remedy):
    async with serving() as served:
        wire = await served.wire()
        wire.send(b"POST %b HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 99999999\r\n\r\n" % path)
        assert remedy in (await wire.answer()).json["detail"]
