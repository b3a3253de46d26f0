"""A sink of a real node, read by the packages that a receiver would use; and the feed by the SDK."""

from __future__ import annotations

import asyncio
import json
import sys
from itertools import islice
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent
from http_calls import wait_until
from standardwebhooks import Webhook

from tests.harness.process import MakeNode
from wheelsched.client import AsyncClient, Client

JOBS = 20


@pytest.fixture
def url(make_node: MakeNode) -> str:
    return make_node().start()


async def test_a_receiver_that_fails_half_of_its_calls_gets_every_event_signed_and_in_order(url: str) -> None:
    refused: set[str] = set()
    taken: asyncio.Queue[tuple[bytes, dict[str, str]]] = asyncio.Queue()

    async def receive(request: web.BaseRequest) -> web.Response:
        body, key = await request.read(), request.headers["webhook-id"]
        if key not in refused:
            refused.add(key)
            return web.Response(status=400)
        taken.put_nowait((body, dict(request.headers)))
        return web.Response(status=204)

    async with RawTestServer(receive) as server, AsyncClient(url) as client:
        await client.sinks.put("all", str(server.make_url("/")), headers={"X-Team": "a"})
        (secret,) = await client.signing_secrets.get("127.0.0.1")
        for _ in range(JOBS):
            await client.jobs.cancel((await client.jobs.create("mail")).job_id)
        versions: dict[str | None, list[int]] = {}
        while sum(map(len, versions.values())) < 2 * JOBS:
            body, headers = await taken.get()
            assert (headers["Content-Type"], headers["X-Team"]) == ("application/cloudevents-batch+json", "a")
            for sent in Webhook(secret.secret).verify(body, headers):
                event = JSONFormat().read(CloudEvent, json.dumps(sent))
                versions.setdefault(event.get_subject(), []).append(event.get_data()["version"])
    assert list(versions.values()) == [[1, 2]] * JOBS


def test_a_private_address_is_refused_and_a_follower_goes_on_from_its_cursor(make_node: MakeNode, tmp_path: Path) -> None:
    # Unlike `dev`, `serve` refuses loopback addresses. If the guard failed, the request would only reach the node itself.
    (tmp_path / "node.yaml").write_text(json.dumps({"node": {"data_dir": str(tmp_path / "data")}, "http": {"port": 0}}))
    node = make_node(command=("serve", "-c", str(tmp_path / "node.yaml")), settings={"scheduler.canary_interval_s": 0})
    with Client(node.start()) as client:
        client.sinks.put("inside", f"{node.url}/livez")
        first = [client.jobs.create("mail").job_id for _ in range(2)]
        assert wait_until(lambda: client.sinks.get("inside").last_error).startswith("address-refused")
        next(client.follow())
        assert {event.subject for event in islice(client.follow(cursor=client.cursor), 2)} == set(first)
        third = client.jobs.create("mail")
        assert next(client.follow(cursor=client.cursor)).data["job_id"] == third.job_id
    assert node.terminate()[0] == 0


async def test_an_error_with_half_a_surrogate_pair_reaches_a_sink(url: str) -> None:
    taken: asyncio.Queue[bytes] = asyncio.Queue()

    async def receive(request: web.BaseRequest) -> web.Response:
        taken.put_nowait(await request.read())
        return web.Response(status=204)

    async with RawTestServer(receive) as server, AsyncClient(url) as client, asyncio.timeout(20):
        await client.sinks.put("dead", str(server.make_url("/")), types=["dead"])
        await client.jobs.create("mail")
        (job,) = await client.claim("mail", wait_s=5)
        await client.complete(job.lease_token, "fatal_failure", error="cannot open caf\udce9.txt")
        (event,) = json.loads(await taken.get())
    assert event["data"]["error"] == "cannot open caf\udce9.txt"


async def test_undelivered_events_reach_the_sink_in_order_after_a_restore_into_more_groups(make_node: MakeNode, tmp_path: Path) -> None:
    taken: asyncio.Queue[bytes] = asyncio.Queue()
    is_up = False

    async def receive(request: web.BaseRequest) -> web.Response:
        if is_up:
            taken.put_nowait(await request.read())
        return web.Response(status=204 if is_up else 500)

    old, new = make_node(), make_node("new", settings={"cluster.group_count": 32})
    (tmp_path / "new.yaml").write_text(json.dumps({"cluster": {"group_count": 32}, "node": {"data_dir": str(new.data_dir)}}))
    async with RawTestServer(receive) as server:
        async with AsyncClient(await asyncio.to_thread(old.start)) as client:
            await client.sinks.put("all", str(server.make_url("/")))
            job_ids = [(await client.jobs.create("mail", delay_s=3_600, job_key=f"key-{number}")).job_id for number in range(JOBS)]
        for command in (
            ("backup", str(tmp_path / "b"), "--url", old.url),
            ("restore", str(tmp_path / "b"), "-c", str(tmp_path / "new.yaml"), "--no-hold"),
        ):
            process = await asyncio.create_subprocess_exec(sys.executable, "-m", "wheelsched.cli", *command)
            assert await process.wait() == 0
        await asyncio.to_thread(old.kill)
        async with AsyncClient(await asyncio.to_thread(new.start)) as client, asyncio.timeout(120):
            assert sum(((await client.queues.get("mail")).depth["SCHEDULED"]).values()) == JOBS
            for number, job_id in enumerate(job_ids):
                assert (await client.jobs.create("mail", job_key=f"key-{number}", on_conflict="keep")).job_id == job_id
                await client.jobs.cancel(job_id)
            is_up = True
            versions: dict[str, list[int]] = {}
            while sum(map(len, versions.values())) < 2 * JOBS:
                for event in json.loads(await taken.get()):
                    versions.setdefault(event["subject"], []).append(event["data"]["version"])
    assert versions == {job_id: [1, 2] for job_id in job_ids}
