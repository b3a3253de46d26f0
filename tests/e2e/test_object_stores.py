"""Blobs and the archive of real processes; against a real store as `tests/harness/objects.py` says.

At full size: `E2E_ARCHIVE_JOBS=100000 E2E_ARCHIVE_KILLS=10 pytest tests/e2e/test_object_stores.py -s --timeout 0`.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import random
import signal
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path
from threading import Event, Timer

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from http_calls import Http, wait_until

from tests.harness.objects import archived, mock_bucket, store_url
from tests.harness.process import MakeNode, size
from wheelsched.client import Client, Completion, NewJob
from wheelsched.core.errors import WheelschedError
from wheelsched.core.limits import BLOB_BYTES_MAX
from wheelsched.webhooks import verify
from wheelsched.worker import App

JOBS, KILLS = size("E2E_ARCHIVE_JOBS", 600), size("E2E_ARCHIVE_KILLS", 2)
DAY_S = 86_400


def test_64_mib_reach_a_worker_and_a_callback_byte_for_byte(make_node: MakeNode, tmp_path: Path) -> None:
    data = random.randbytes(BLOB_BYTES_MAX)
    node = make_node(settings={"blobs.url": store_url(tmp_path / "blobs")})
    with Client(node.start()) as client:
        ref = client.put_blob(data)
    node.kill()
    client, app = Client(node.start()), App(node.url)
    secrets = [one.secret for one in client.signing_secrets.get("127.0.0.1")]
    app.task("work")(lambda job: hashlib.sha1(job.payload_raw).hexdigest())

    async def receive(request: web.BaseRequest) -> web.Response:
        body = verify(await request.content.read(), request.headers, secrets).body
        return web.Response(text=f"{request.content_type} {request.content_length} {body == data}")

    def results(url: str) -> None:
        worked = client.jobs.create("work", payload_ref=ref)
        called = client.jobs.create("call", payload_ref=ref, target={"type": "http", "url": url}, timeout_s=90)
        assert wait_until(lambda: client.jobs.get(worked.job_id, fetch_blob=False).result, timeout_s=90) == hashlib.sha1(data).hexdigest()
        answer = wait_until(lambda: client.jobs.get(called.job_id, fetch_blob=False).result, timeout_s=90)
        assert answer["body"] == f"application/octet-stream {len(data)} True"

    async def main() -> None:
        async with RawTestServer(receive) as receiver, asyncio.TaskGroup() as tasks:
            tasks.create_task(app.serve())
            await asyncio.to_thread(results, str(receiver.make_url("/")))
            app.stop()

    with client:
        asyncio.run(main())
    assert node.terminate()[0] == 0


def test_a_callback_whose_blob_is_gone_blames_no_target(make_node: MakeNode) -> None:
    node = make_node()
    with Client(node.start()) as client:
        job = client.jobs.create("call", "x" * 70_000, target={"type": "http", "url": "http://127.0.0.1:9/"}, delay_s=DAY_S)
        next(node.data_dir.glob("blobs/*/default/blob_*")).unlink()
        client.jobs.run(job.job_id)
        assert wait_until(lambda: client.jobs.get(job.job_id, fetch_blob=False).last_error)["type"] == "blob-unavailable"
        assert not any(target.failures for target in client.targets.list())


def finish_jobs(client: Client, count: int) -> list[bytes]:
    """What GET gives of each, but for its last byte."""
    client.jobs.create_many(NewJob("q", {"number": number}) for number in range(count))
    shown = []
    while jobs := client.claim("q", jobs_max=100):
        client.complete_many(Completion(job.lease_token, "succeeded", result=job.payload) for job in jobs)
        shown += [client.request("GET", f"/v1/jobs/{job.job_id}")[:-1] for job in jobs]
    return shown


def test_every_job_reaches_the_archive_whenever_its_node_is_killed(make_node: MakeNode, tmp_path: Path) -> None:
    """Jobs end day by day. The first archiving is timed, and each of the others gets a kill -9 somewhere in that span."""
    url = store_url(tmp_path / "archive")
    node = make_node(settings={"archive.url": url}, arguments=("--clock", "virtual"))
    shown, broken_off = [], 0
    with Client(node.start()) as client:
        began = client.clock()
        for _ in range(KILLS + 1):
            shown += finish_jobs(client, -(-JOBS // (KILLS + 1)))
            client.advance_clock(by_s=DAY_S)
        began_s = time.monotonic()
        client.advance_clock(to=began + timedelta(days=30.5))
        span_s = time.monotonic() - began_s
    for day in range(KILLS):
        killing = Timer(random.uniform(0, span_s), node.kill)
        with Client(node.url, retries=0) as client:
            killing.start()
            try:
                client.advance_clock(to=began + timedelta(days=31.5 + day))
            except WheelschedError:
                broken_off += 1
        killing.join()
        with Client(node.start()) as client:
            client.advance_clock(to=began + timedelta(days=31.6 + day))
    with Client(node.url) as client:
        client.advance_clock(by_s=DAY_S)
        assert not list(client.jobs.iterate())
    lines = archived(url)
    assert {line.rpartition(b',"tenant":')[0] for line in lines} == set(shown)
    assert all(json.loads(line)["attempts"] for line in lines)
    print(f"{len(shown):,} jobs in {len(lines):,} lines; {broken_off} of {KILLS} kills broke an archiving off")


def test_a_bucket_that_hangs_does_not_delay_the_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The requests time out after 30 s at the earliest, so an exit that waited for them would miss the bound by far."""
    is_over = Event()
    with mock_bucket(monkeypatch) as bucket:
        bucket.intercept = lambda _: is_over.wait(120) and None
        script = "import asyncio; from wheelsched.store.object_store import ObjectStore as S\n"
        script += "async def main(): task = asyncio.create_task(S('s3://bucket', '').size('a')); await asyncio.to_thread(input)\n"
        with subprocess.Popen([sys.executable, "-c", script + "asyncio.run(main())"], stdin=subprocess.PIPE) as process:
            try:
                wait_until(lambda: bucket.requests)
                process.communicate(b"\n", timeout=15)
            finally:
                process.kill()
                is_over.set()
    assert process.returncode == 0


def test_a_restart_deletes_the_file_of_a_backup_that_was_being_uploaded(make_node: MakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    with mock_bucket(monkeypatch) as bucket:
        node = make_node(environment=bucket.environment)
        bucket.intercept = lambda request: node.signal(signal.SIGKILL) if request.key.endswith(".rows") else None
        with Http(node.start()) as http, pytest.raises(ConnectionError):
            http.post("/v1/backups", {"path": "s3://bucket/nightly"})
        assert node.exit_code() == -signal.SIGKILL
    assert list(node.data_dir.rglob("*.rows"))
    node.start()
    assert node.terminate()[0] == 0
    assert not list(node.data_dir.rglob("*.rows"))
