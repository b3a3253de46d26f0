"""A node on a virtual clock, with a state file and two inboxes for `wheelsched check`."""

import asyncio
import json
import re
import time
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from tests.harness.inboxes import chat_server, mail_server
from wheelsched.cli.check import reading
from wheelsched.services.events.batch_queue import SinkBatchQueue, SinkDeliveryResult
from wheelsched.testing import open_test_node

HOUR_S = 3_600


class Site:
    def __init__(self, node, call, folder, mail, chat):
        self.node, self.client, self.mail, self.chat = node, node.client, mail, chat
        self._call, self._url, self._is_sink_healthy = call, node.url, False
        self.urls, self.state = folder / "urls", folder / "check.json"
        self.urls.write_text(f"{mail.url}\n{chat.url}\n")

    async def run(self, *options):
        return await asyncio.to_thread(self._call, "check", "--url", self._url, *options)

    async def check(self, *options):
        """Run a timer's check, and return its exit code."""
        code, self.out, self.err = await self.run("--state", self.state, "--notify-file", self.urls, "--confirm", 0, *options)
        return code

    async def counts(self, *options):
        _, out, _ = await self.run("--json", *options)
        return {(group["work"], group["kind"]): group["count"] for group in json.loads(out)["failures"]}

    async def news(self, *options):
        """Run a check with a state. Return its items, such as "overdue shop", "3 dead shop" or "cleared late shop"."""
        await self._wait_for_sink(lag_s_max=HOUR_S - 1)
        self.code, self.out, err = await self.run("--json", "--state", self.state, "--confirm", 0, *options)
        assert not err
        report = json.loads(self.out)
        items = [f"{each['code']} {each['queue'] or each['subject']}" for each in report["problems"]]
        items += [f"{each['count']} {each['kind']} {each['queue']}" for each in report["failures"]]
        return sorted(items + [f"cleared {each['code']} {each['queue'] or each['subject']}" for each in report["cleared"]])

    async def put_sink(self, path):
        """Send the events of the queue `orders` to a receiver that accepts them only at /ok. If it does, wait for the delivery."""
        await self.client.request("PUT", "/v1/sinks/audit", {"url": f"http://127.0.0.1{path}", "queues": ["orders"]})
        self._is_sink_healthy = path == "/ok"
        await self._wait_for_sink(lag_s_max=0)

    async def _wait_for_sink(self, lag_s_max):
        """Let a healthy sink catch up. Its deliveries run in real time, so a virtual hour can pass between two of them."""
        async with asyncio.timeout(60):
            while self._is_sink_healthy and json.loads(await self.client.request("GET", "/v1/sinks/audit"))["lag_s"] > lag_s_max:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def post(self, path, **body):
        await self.client.request("POST", path, body)

    async def schedule(self, cron="* * * * *", name="sync", queue="shop", **fields):
        await self.post("/v1/schedules", name=name, cron=cron, job_template={"queue": queue, "timeout_s": 12 * HOUR_S}, **fields)

    async def finish(self, outcome, queue="shop", log=(), **fields):
        for job in await self.client.claim(queue, jobs_max=100):
            await self.post(f"/v1/attempts/{job.lease_token}:complete", outcome=outcome, log=[{"message": line} for line in log], **fields)

    async def fail(self, task="pay", error="declined", log=(), count=1, queue="shop"):
        for _ in range(count):
            await self.client.jobs.create(queue, {"command": "a-payload"}, labels={"task": task})
        await self.finish("fatal_failure", queue, error=error, log=log)

    async def enqueue(self, queue, count=1, **fields):
        await self.post("/v1/jobs:batch", jobs=[{"queue": queue, "timeout_s": 12 * HOUR_S, **fields}] * count)

    async def start(self, queue, count=1):
        """Claim this many jobs, as a worker with as many free slots does, and return them."""
        jobs = await self.client.claim(queue, jobs_max=count, lease_s=12 * HOUR_S)
        assert len(jobs) == count
        return jobs

    async def succeed(self, jobs):
        for job in jobs:
            await self.client.complete(job.lease_token)

    async def drain(self, queue):
        """Run a queue's jobs until none is due."""
        while jobs := await self.client.claim(queue, jobs_max=100):
            await self.succeed(jobs)

    async def redrive(self, queue="shop"):
        """Redrive a queue's dead letters, and let them succeed."""
        await self.client.jobs.change_many("redrive", queue=queue)
        await self.drain(queue)

    async def outage(self, seconds):
        await self.node.crash()
        self.node.clock.advance(ms=seconds * 1000)
        await self.node.open()


async def _deliver(_outbox, request):
    """Stand in for the executor, which a test node lacks."""
    return SinkDeliveryResult("", 200) if request.target.url.endswith("/ok") else SinkDeliveryResult("HTTP 500", 500)


@pytest.fixture
async def site(call, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("wheelsched.api.context.response_cache._ENTRIES_MAX", 0)  # That cache expires in real time.
    monkeypatch.setattr(SinkBatchQueue, "send", _deliver)
    async with open_test_node(serve=True, start="2026-01-01T00:00:30Z", settings={"executor": {"allow_networks": ["127.0.0.0/8"]}}) as node:
        # The check's own clock is an hour fast.
        clock = SimpleNamespace(time_ns=lambda: (node.clock.wall_ms() + HOUR_S * 1000) * 10**6, monotonic=time.monotonic, sleep=time.sleep)
        monkeypatch.setattr(reading, "time", clock)
        with mail_server() as mail, chat_server() as chat, capture_logs():
            capsys.readouterr()  # The node's log must not pass for the command's output.
            yield Site(node, call, tmp_path, mail, chat)


def failed_counts(inbox):
    return [int(count) for count in re.findall(r"wheelsched: (\d+) failed", inbox.text)]
