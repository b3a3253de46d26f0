"""Blobs: who may name one, how long it is kept, and what a store that fails does to everything else."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import open_callers
from tests.harness.cluster import open_test_cluster
from tests.harness.commands import Call
from tests.harness.node import DirectNode, open_test_node
from tests.harness.objects import names_in, out_of_reach, store_url
from tests.harness.serving import ServedNode, on_both_loops, serving
from wheelsched.client import Job, NewJob
from wheelsched.core.errors import IdempotencyKeyReused, InvalidRequest, NotFound, PayloadTooLarge, Unavailable
from wheelsched.core.limits import BLOB_BYTES_MAX
from wheelsched.core.settings import SettingsError
from wheelsched.runtime.config import load_settings
from wheelsched.services.blobs.storage_owner import OWNER_NAME, USERS_FOLDER
from wheelsched.store.object_store import PIECE_BYTES, ObjectStore, TemporaryObjectFile
from wheelsched.worker import App

DAY_S = 86_400
LARGE = {"text": "é" * 40_000}


@pytest.fixture(autouse=True)
def without_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a sweep delete what it finds unreferenced at once. `test_blob_grace.py` tests the week that it normally waits."""
    monkeypatch.setattr("wheelsched.services.blobs.service.SHARED_GRACE_MS", 0)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[DirectNode]:
    async with open_test_node(settings={"blobs": {"url": store_url(tmp_path)}}) as opened:
        await opened.client.queues.put("q", retention_s=1)
        yield opened


async def kept_after(node: DirectNode, *, days: int) -> set[str]:
    await node.advance(s=days * DAY_S)
    return {name.rpartition("/")[2] for name in names_in(node.settings.blobs.url)}


async def refused_at(call: Awaitable[object]) -> str:
    with pytest.raises(InvalidRequest) as refused:
        await call
    return refused.value.errors[0]["pointer"]


@pytest.mark.slow
async def test_a_blob_is_kept_until_the_last_job_that_names_it_is_purged(node: DirectNode) -> None:
    client = node.client
    ref, unnamed = await client.put_blob(b"\xff"), await client.put_blob(b"\xff")
    assert f"2026-01-03/default/{ref}" in names_in(node.settings.blobs.url)
    made: Any = await client.jobs.create_many([NewJob("q", payload_ref=ref)] * 20)
    assert await kept_after(node, days=2) == {ref, unnamed}
    for job in made[1:]:
        await client.jobs.cancel(job.job_id)
    assert await kept_after(node, days=2) == {ref}
    (last,) = await client.claim("q")
    assert (last.payload_ref, bytes(last.payload_raw)) == (ref, b"\xff")
    await client.complete(last.lease_token)
    assert not await kept_after(node, days=2)
    with pytest.raises(NotFound):
        await client.get_blob(ref)


@pytest.mark.slow
async def test_each_job_of_a_batch_without_keys_keeps_its_blob(node: DirectNode) -> None:
    refs = [await node.client.put_blob(b"1") for _ in range(40)]
    await node.client.request("POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", "payload_ref": ref} for ref in refs[::2]]})
    assert await kept_after(node, days=3) == set(refs[::2])


async def test_a_change_a_discard_and_the_end_of_a_schedule_let_go(node: DirectNode) -> None:
    client = node.client
    first, patched, old, template, by_hand = [await client.put_blob(b"1") for _ in range(5)]
    job = await client.jobs.create("q", payload_ref=first, delay_s=1)
    await client.jobs.set(job.job_id, payload_ref=patched)
    await client.schedules.put("s", "runs", payload_ref=old, every_s=100 * DAY_S)
    await client.schedules.set("s", payload_ref=template, paused=True)
    assert (await client.schedules.run("s", payload_ref=by_hand)).payload_ref == by_hand
    assert (await client.schedules.run("s", payload=7)).payload_ref is None
    assert await kept_after(node, days=3) == {patched, template, by_hand}
    await client.complete((await client.claim("q"))[0].lease_token, "fatal_failure")
    await client.jobs.discard(job.job_id)
    await client.schedules.resume("s")
    await client.schedules.delete("s")
    assert await kept_after(node, days=1) == {by_hand}


async def test_after_24_hours_only_who_has_it_may_name_it(node: DirectNode) -> None:
    client = node.client
    ref = await client.put_blob(b"1")
    await node.advance(ms=DAY_S * 1000 - 1)
    made = await client.jobs.create("q", payload_ref=ref, idempotency_key="k")
    await client.schedules.put("has", "q", payload_ref=ref)
    await client.schedules.put("other", "q")
    other = await client.jobs.create("q", delay_s=60)
    await node.advance(ms=1)
    for bad in (ref, f"blob_{node.now_ms:012x}{0:020}", "blob_" + "f" * 32, "../x", ""):
        assert await refused_at(client.jobs.create("q", payload_ref=bad)) == "/payload_ref"
        assert await refused_at(client.jobs.set(other.job_id, payload_ref=bad)) == "/payload_ref"
        assert await refused_at(client.schedules.run("other", payload_ref=bad)) == "/payload_ref"
        assert await refused_at(client.schedules.put("other", "q", payload_ref=bad)) == "/job_template/payload_ref"
        results = await client.jobs.create_many([NewJob("q"), NewJob("q", payload_ref=bad)], return_errors=True)
        assert [type(result) for result in results] == [Job, InvalidRequest]
    assert (await client.jobs.create("q", payload_ref=ref, idempotency_key="k")).job_id == made.job_id
    assert (await client.schedules.put("has", "q", payload_ref=ref, priority="bulk")).version == 2
    assert (await client.schedules.run("has")).payload_ref == ref
    assert await refused_at(client.jobs.create("q", 1, payload_ref=await client.put_blob(b"1"))) == "/payload_ref"


async def test_a_flow_keeps_the_blobs_of_tasks_that_have_not_started(node: DirectNode) -> None:
    client = node.client
    shared, own = await client.put_blob(b"1"), await client.put_blob(b"2")
    tasks: Any = {"a": {"queue": "q"}, "b": {"queue": "q", "after": ["a"], "payload_ref": own}}
    await client.jobs.create("q", payload_ref=shared, tasks=tasks | {"c": {"queue": "q", "after": ["b"], "payload": LARGE}})
    assert len(await kept_after(node, days=3)) == 3
    assert await refused_at(client.jobs.create("q", tasks=tasks)) == "/tasks/b/payload_ref"
    for payload in (1, 2, LARGE):
        (task,) = await client.claim("q")
        assert task.payload == payload
        await client.complete(task.lease_token)
    assert not await kept_after(node, days=2)
    assert await refused_at(client.schedules.put("s", "q", tasks=tasks)) == "/job_template/tasks/b/payload_ref"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_sweep_asks_every_leader_and_deletes_nothing_without_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.store.object_store.DaemonThreadPool", lambda *_: None)  # a virtual loop has no threads
    url = store_url(tmp_path)
    async with open_test_cluster(blobs={"url": url}) as cluster:
        refs = [(await cluster.call(1, "POST", "/v1/blobs", 7))["payload_ref"] for _ in range(20)]
        for ref in refs[::2]:
            job = await cluster.call(2, "POST", "/v1/jobs", {"queue": "q", "payload_ref": ref})
        assert [await cluster.call(each, "GET", f"/v1/jobs/{job['job_id']}/payload") for each in cluster.nodes] == [7] * 3
        later_ms = cluster.face(3).clock.wall_ms() + 1_000
        await cluster.nodes[cluster.leader_of(0) or 1].crash()
        face = next(each.face for each in cluster.nodes.values() if each.face is not None)
        cluster.isolate(face.leaders.own_id)
        assert not await face.blobs.sweep("", later_ms) and len(names_in(url)) == 20
        cluster.heal()
        await cluster.wait_led()
        assert await face.blobs.sweep("", later_ms)
        assert {name.rpartition("/")[2] for name in names_in(url)} == set(refs[::2])


async def test_a_held_cluster_sweeps_nothing(node: DirectNode) -> None:
    ref = await node.client.put_blob(b"1")
    node.node.dispatcher.on_hold = True
    assert await kept_after(node, days=3) == {ref}


async def test_a_large_payload_goes_as_a_blob_by_itself_and_its_key_still_holds() -> None:
    app = App()
    app.task("q")(lambda job: job.payload == LARGE)
    async with open_test_node() as node:
        client = node.client
        assert (await client.jobs.create("small", "x" * 65_534)).payload_ref is None
        made = await client.jobs.create("q", LARGE, idempotency_key="k")
        assert made.payload_ref is not None and made.payload == (await client.jobs.get(made.job_id)).payload == LARGE
        await node.advance(s=1)
        assert (await client.jobs.create("q", LARGE, idempotency_key="k")).job_id == made.job_id
        with pytest.raises(IdempotencyKeyReused):
            await client.jobs.create("q", [LARGE], idempotency_key="k")
        with pytest.raises(LookupError, match=made.payload_ref):
            _ = (await client.jobs.list(queue="q")).items[0].payload
        await client.jobs.create_many([NewJob("q", LARGE)])
        await client.schedules.put("s", "q", LARGE)
        await client.schedules.run("s")
        await node.crash_and_restart()
        assert [ended.result for ended in await node.work_off(app)] == [True] * 3


async def test_without_a_store_only_a_blob_above_4_mib_needs_the_setting(node: DirectNode) -> None:
    node.node.blobs.objects = None
    job = await node.client.jobs.create("q", LARGE)
    assert (await node.client.jobs.get(job.job_id)).payload == LARGE
    with pytest.raises(PayloadTooLarge, match=r"blobs\.url"):
        await node.client.jobs.create("q", "x" * 5_000_000)


async def test_a_blob_is_its_tenants_alone_and_goes_with_it(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        ours, theirs = [(await callers.ok("POST", "/v1/blobs", b"1", tenant=tenant))["payload_ref"] for tenant in ("acme", "bolt")]
        assert (await callers.call("GET", f"/v1/blobs/{theirs}", tenant="acme")).status == 404
        for ref, status in ((theirs, 400), (ours, 201)):
            assert (await callers.call("POST", "/v1/jobs", {"queue": "q", "payload_ref": ref}, tenant="acme")).status == status
        await callers.ok("DELETE", "/v1/tenants/acme")
        await callers.node.advance(s=60)
        for _ in range(2):
            await callers.node.node.tenants.wipe()
        await callers.ok("PUT", "/v1/tenants/acme")
        assert (await callers.call("GET", f"/v1/blobs/{ours}", tenant="acme")).status == 404
        assert (await callers.call("GET", f"/v1/blobs/{theirs}", tenant="bolt")).status == 200


async def test_a_store_out_of_reach_refuses_what_needs_it_and_postpones_the_sweep(tmp_path: Path) -> None:
    async with open_test_node(settings={"blobs": {"url": tmp_path.as_uri()}}) as node:
        client = node.client
        ref = await client.put_blob(b"1")
        with out_of_reach(tmp_path):
            for call in (client.put_blob(b"1"), client.get_blob(ref), client.jobs.create("q", payload_ref=ref)):
                with pytest.raises(Unavailable, match=r"blobs\.url"):
                    await call
            results = await client.jobs.create_many([NewJob("q"), NewJob("q", payload_ref=ref)], return_errors=True)
            assert [type(result) for result in results] == [Job, Unavailable]
            await node.advance(s=3 * DAY_S)
        await node.advance(s=600)
        assert not await kept_after(node, days=0)


async def test_a_store_that_hangs_keeps_no_other_call_from_its_turn(node: DirectNode, monkeypatch: pytest.MonkeyPatch) -> None:
    ref, asked = await node.client.put_blob(b"1"), asyncio.Event()

    async def hang(*_: object) -> None:
        asked.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(ObjectStore, "size", hang)
    waiting = asyncio.ensure_future(node.client.jobs.create_many([NewJob("q", payload_ref=ref)] * 1_000))
    await asked.wait()
    await node.client.jobs.create("q")
    assert not waiting.done()
    waiting.cancel()


async def test_a_power_cut_after_the_answer_finds_file_and_folders_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What outlasts a power cut is what was there at the last fsync: a file's bytes, a folder's names."""
    durable: dict[int, object] = {}

    def fsync(descriptor: int) -> None:
        found = os.fstat(descriptor)
        durable[found.st_ino] = os.listdir(descriptor) if os.path.isdir(descriptor) else found.st_size

    monkeypatch.setattr(os, "fsync", fsync)
    async with open_test_node(settings={"blobs": {"url": (tmp_path / "blobs").as_uri()}}) as node:
        path = tmp_path
        for name in ("blobs", "2026-01-03", "default", await node.client.put_blob(b"12345")):
            assert set(durable[path.stat().st_ino]) - {OWNER_NAME, USERS_FOLDER} == {name}
            path /= name
        assert durable[path.stat().st_ino] == 5


@on_both_loops
async def test_bodies_on_the_wire(tmp_path: Path) -> None:
    head, data = b"POST /v1/blobs HTTP/1.1\r\nHost: test\r\n", os.urandom(2 * PIECE_BYTES + 1)
    async with serving(ServedNode({"blobs": {"url": store_url(tmp_path)}})) as served:
        assert (await served.call("POST", "/v1/blobs")).status == 400
        assert (await served.call("POST", "/v1/blobs", Content_Length=str(BLOB_BYTES_MAX + 1))).status == 413
        wires = [await served.wire() for _ in range(8)]
        for wire in wires:
            wire.send(head + b"Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n")
            assert (await wire.answer()).status == 100
        ninth = await served.call("POST", "/v1/blobs", b"1")
        assert (ninth.status, ninth.headers["retry-after"]) == (503, "1")
        await served.call("PUT", "/v1/tenants/other")
        assert (await served.call("POST", "/v1/blobs", b"1", Wheelsched_Tenant="other")).status == 201
        wires[0].send(b"5\r\nhalf")
        wires[0].writer.write_eof()
        assert (await wires[0].answer()).status == 400
        wire.send(b"%x\r\n%b\r\n0\r\n\r\n" % (len(data), data))
        made = await wire.answer()
        assert (made.status, made.json["size"]) == (201, len(data))
        for method, body in (("HEAD", b""), ("GET", data), ("GET", data)):
            wire.request(method, made.headers["location"], Accept="application/octet-stream")
            got = await wire.answer(is_head=method == "HEAD")
            assert (got.body, got.headers["content-type"]) == (body, "application/octet-stream")
        are_parts = [name.endswith(".part") for name in names_in(served.node.settings.blobs.url)]
        assert (are_parts.count(False), are_parts.count(True)) == (2, 6), "six are still under way; the broken one left nothing"


@pytest.mark.parametrize("url", ["s3://key:hush@bucket/x", "s3://key:hush/1@bucket", "az://c?sig=hush", "/hush", "https://hush", "s3://"])
def test_a_url_that_is_refused_is_not_repeated(url: str) -> None:
    with pytest.raises(SettingsError, match=r"(?s)blobs\.url") as refused:
        load_settings(None, overrides={"blobs.url": url})
    assert "hush" not in str(refused.value)


@pytest.mark.slow
async def test_commands_and_a_backup_under_a_url(call: Call, tmp_path: Path) -> None:
    (tmp_path / "in").write_bytes(b"\xff\n")
    url = store_url(tmp_path / "backup")
    async with open_test_node(serve=True) as node:

        async def run(*arguments: object) -> tuple[int, str, str]:
            return await asyncio.to_thread(call, *arguments, "--url", node.url)

        ref = (await run("blobs", "put", tmp_path / "in"))[1].split()[-1]
        assert ref in (await run("jobs", "create", "q", "--payload-ref", ref, "--json"))[1]
        await run("blobs", "get", ref, tmp_path / "out")
        assert (tmp_path / "out").read_bytes() == b"\xff\n"
        assert (await run("backup", url))[0] == 0
        assert "already contains objects" in (await run("backup", url))[2]
    assert (await asyncio.to_thread(call, "verify", url))[0] == 0


def test_a_part_is_synced_as_it_grows_and_gone_when_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced_kib = []
    monkeypatch.setattr(os, "fsync", lambda file: synced_kib.append(os.fstat(file).st_size // 1024))
    with TemporaryObjectFile(tmp_path / "blob") as part:
        for _ in range(6):
            part.write(bytes(200 * 1024))
    assert (synced_kib, list(tmp_path.iterdir())) == ([600, 1_200], [])
