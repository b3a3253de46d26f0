"""Jobs outlast an outage of a real S3 server that holds their payloads."""

import asyncio
import signal
import subprocess
import sys
from contextlib import suppress

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from http_calls import wait_until

from tests.harness.seaweed import run_seaweed
from wheelsched.client import Client
from wheelsched.core.errors import Unavailable
from wheelsched.worker import App

PAYLOAD = "x" * 70_000


@pytest.mark.timeout(600)
def test_no_job_loses_an_attempt_while_the_bucket_is_down_for_15_minutes(make_node, tmp_path):
    started = []

    async def receive(request):
        started.append(await request.json())
        return web.Response()

    def wait_all(client, jobs, holds):
        wait_until(lambda: all(holds(client.jobs.get(job.job_id, fetch_blob=False)) for job in jobs), timeout_s=120)

    def outage(client, seaweed, url):
        options = {"delay_s": 1, "retry": {"max_attempts": 1}, "timeout_s": 20}
        jobs = [client.jobs.create("tasks", PAYLOAD, **options) for _ in range(5)]
        jobs += [client.jobs.create("hooks", PAYLOAD, target={"type": "http", "url": url}, **options) for _ in range(20)]
        seaweed.process.send_signal(signal.SIGSTOP)
        for _ in range(3):
            advance(client, 300)
            now = client.clock()
            wait_all(client, jobs, lambda job, now=now: job.is_final or (job.status == "RETRYING" and job.next_attempt_at > now))
            assert not [(job.queue, job.last_error) for job in client.jobs.iterate() if job.attempt]
        command = [sys.executable, "-m", "wheelsched", "check", "--url", node.url]
        report = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        assert report.count("payloads cannot be downloaded") == 2, report
        assert "could not download" in str(client.jobs.waiting(jobs[-1].job_id))
        assert not started
        seaweed.process.send_signal(signal.SIGCONT)
        wait_until(lambda: can_download(client, jobs[0].payload_ref), timeout_s=120)
        advance(client, 10)
        wait_all(client, jobs, lambda job: job.is_final)
        assert {(job.status, job.attempt) for job in client.jobs.iterate()} == {("SUCCEEDED", 1)}
        assert started == [PAYLOAD] * 25

    async def main(client, seaweed):
        app = App(node.url, slots=5)
        app.task("tasks")(lambda job: started.append(job.payload))
        async with RawTestServer(receive) as receiver, asyncio.TaskGroup() as tasks:
            tasks.create_task(app.serve())
            await asyncio.to_thread(outage, client, seaweed, str(receiver.make_url("/")))
            app.stop()

    with run_seaweed(tmp_path / "s3") as seaweed:
        node = make_node(settings={"blobs.url": seaweed.url}, environment=seaweed.environment, arguments=("--clock", "virtual"))
        with Client(node.start()) as client:
            asyncio.run(main(client, seaweed))


def can_download(client, payload_ref):
    with suppress(Unavailable):
        return client.get_blob(payload_ref)


def advance(client, by_s):
    """Advance the clock while no job can be claimed. Its lease would expire before the worker could renew it."""
    for queue in ("tasks", "hooks"):
        client.queues.pause(queue)
    client.advance_clock(by_s=by_s)
    for queue in ("tasks", "hooks"):
        client.queues.resume(queue)
