"""A cluster in virtual time, and the tools with which one cell of the table enqueues jobs, runs them and looks at them."""

import asyncio
import json
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any, NamedTuple

from sqlalchemy.util import await_only, greenlet_spawn

from tests.harness.cluster import TestCluster
from tests.harness.http import api_of
from wheelsched.cli.importing import apply
from wheelsched.cli.jobs import job_copy_bulk
from wheelsched.client import AsyncClient
from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.client.transport import Backoff, Transport
from wheelsched.core.errors import NotFound
from wheelsched.core.ids import format_job_id
from wheelsched.model.states import Outcome
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.services.callbacks.executor_handoff import CallbackExecutorSession, CallbackResult
from wheelsched.testing.direct import DirectTransport
from wheelsched.testing.node import work_off
from wheelsched.worker import App, Job, current_job

ADMIN_TOKEN = "admin-" + "t" * 40
# Blocking clients get this address, but `open_site` hands their requests to the node without a socket.
URL = "http://127.0.0.1:1"
# Every route has made its job due by then.
DUE_WITHIN_S = 10
_LEASE_S = 300


class _Transport(DirectTransport):
    def __init__(self, site, token):
        Transport.__init__(self, [URL], timeout_s=30, retries=8, backoff=Backoff())  # Time passes here, so a retry can succeed.
        self._node, self._token = site, token

    async def exchange(self, address, request):
        request.headers["Authorization"] = f"Bearer {self._token}"
        return await super().exchange(address, request)


class Site:
    """A cluster with one group. Every request goes to one node, which is a follower if there are several."""

    def __init__(self, cluster, folder):
        self.cluster, self.folder = cluster, folder
        self.leader_id = cluster.leader_of(0)
        self.entry = cluster.face(max(cluster.others(self.leader_id), default=self.leader_id))
        self.api = api_of(self.entry)
        self.client = self.client_for(ADMIN_TOKEN)
        self.one_upload = asyncio.Lock()  # The node would delay concurrent uploads, past the start of a cell's schedule.
        self._one_program = asyncio.Lock()

    def client_for(self, token):
        return AsyncClient(transport=_Transport(self, token))

    async def while_running(self, call):
        return await call

    @property
    def now(self):
        return datetime.fromtimestamp(self.cluster.true_ms() / 1000, UTC)

    async def run_blocking(self, function, *args, **options):
        """Run a blocking program on the virtual loop. They take turns, because they share the thread's local variables."""
        async with self._one_program:
            return await greenlet_spawn(function, *args, **options)


@asynccontextmanager
async def open_site(node_count, folder, monkeypatch):
    (folder / "tokens").write_text(ADMIN_TOKEN)
    settings = {"cluster": {"group_count": 1}, "auth": {"mode": "token", "admin_token_file": str(folder / "tokens")}}
    cluster = TestCluster(node_count, seed=0, settings=settings)
    try:
        for node in cluster.nodes.values():
            await node.start()
            if node_count > 1:
                node.face_now.blobs.objects = None  # The simulated nodes then share their blobs, as those of a real cluster do.
        await cluster.wait_for_format()
        await cluster.wait_led()
        site = Site(cluster, folder)

        async def exchange(_transport, address, request):
            return await_only(site.client._transport.exchange(address, request))

        async def pause(_transport, wait_s):
            await_only(asyncio.sleep(wait_s))

        monkeypatch.setattr(BlockingTransport, "exchange", exchange)
        monkeypatch.setattr(BlockingTransport, "pause", pause)
        for module in (apply, job_copy_bulk):
            monkeypatch.setattr(module, "concurrently", map)  # The virtual loop has no threads.
        yield site
        assert cluster.leader_of(0) == site.leader_id
        assert not cluster.loop.failures
    finally:
        await cluster.close()


class Attempt(NamedTuple):
    job_id: str
    payload: str  # as JSON
    labels: dict
    lease: Any


class Cell:
    """One rule on one route. It has its own queue, so all the cells of a rule can run at once."""

    def __init__(self, site, route, tasks):
        self.site, self.route, self.client = site, route, site.client
        self.queue = route.name.replace("_", "-")
        self.app = App()
        self.function = None
        self.received = []
        self._tasks, self._count = tasks, 0

    def new_name(self):
        self._count += 1
        return f"{self.queue}-{self._count}"

    def now_s(self):
        return self.site.cluster.loop.time()

    def register(self, kind=Any, *, fails=False, body=None, **options):
        """Give the queue a handler, which notes each payload in `received`. It is a function if the route enqueues calls.

        With `body`, it awaits `body(job)`, and notes that result instead.
        """

        async def receive(value):
            self.received.append(await body(current_job()) if body else value)
            if fails:
                raise RuntimeError("as the test wants")

        async def function(value: kind) -> None:
            await receive(value)

        async def handler(job: Job[kind]) -> None:
            await receive(job.payload)

        if self.route.is_call:
            self.function = self.app.function(self.queue, name="handle", **options)(function)
        else:
            self.app.task(self.queue, **options)(handler)

    async def work(self):
        """Run the registered handler on the next job."""
        until_s = self.now_s() + DUE_WITHIN_S
        while not (ended := await work_off(self.client, self.app, schedules=False)):
            assert self.now_s() < until_s, "no job became due"
            await asyncio.sleep(0.25)
        return ended[0].job.job_id

    async def enqueue(self, *jobs):
        """Enqueue jobs by the cell's route, in order. Each is a dictionary of a `payload` and options."""
        await self.route.enqueue(self, [{"payload": "job", **job} for job in jobs])

    def complete_jobs_in(self, queue):
        """Let every job of another queue succeed, for as long as the cell runs."""

        async def work():
            while True:
                for job in await self.client.claim(queue, wait_s=20):
                    await self.client.complete(job.lease_token)

        self._tasks.append(asyncio.create_task(work()))

    async def try_claim(self, wait_s):
        """Start the queue's next attempt as a worker does, or as the executor does for a callback. Return None if there is none."""
        if not self.route.is_callback:
            jobs = await self.client.claim(self.queue, wait_s=wait_s, lease_s=_LEASE_S)
            return next((Attempt(job.job_id, json.dumps(job.payload), dict(job.labels), job.lease_token) for job in jobs), None)
        leader = self.site.cluster.face(self.site.leader_id)
        executor = CallbackExecutorSession(leader, leader.dispatcher.callbacks, leader.metrics, lambda _: None)
        for claimed in await executor.claim(jobs_max=1, wait_ms=round(wait_s * 1000), worker="executor"):
            job = await self.client.jobs.get(format_job_id(claimed.state.job_id))
            return Attempt(job.job_id, json.dumps(job.payload), dict(job.labels), (executor, claimed.state))
        return None

    async def claim(self):
        attempt = await self.try_claim(DUE_WITHIN_S)
        assert attempt is not None, "no job became due"
        return attempt

    async def end(self, attempt, outcome="succeeded", retry_after_s=None, **options):
        if not self.route.is_callback:
            await self.client.complete(attempt.lease, outcome, retry_after_s=retry_after_s, **options)
            return
        executor, state = attempt.lease
        after_ms = -1 if retry_after_s is None else retry_after_s * 1_000
        result = CallbackResult(
            state.job_id, state.attempt, state.fencing, Outcome[outcome.upper()], b"", b"", after_ms, CircuitBreakerCallOutcome.ALIVE
        )
        (reply,) = await executor.complete_many([result])
        assert not reply.refusal, reply.detail

    async def run_all(self, quiet_s=5):
        """Complete jobs until none comes for a while, and return their attempts."""
        attempts = []
        while attempt := await self.try_claim(quiet_s):
            attempts.append(attempt)
            await self.end(attempt)
        return attempts

    async def status(self, job_id):
        try:
            return (await self.client.jobs.get(job_id)).status
        except NotFound:
            return "deleted"

    async def everything_shown(self, client):
        """Return all that a client can read of the queue's jobs, as one text."""
        shown = [await client.request("GET", "/v1/jobs", query={"queue": self.queue, "view": "full"})]
        for job in json.loads(shown[0])["jobs"]:
            shown += [await client.request("GET", f"/v1/jobs/{job['job_id']}{part}") for part in ("", "/attempts", "/events")]
            if "schedule" in job:
                shown.append(await client.request("GET", f"/v1/schedules/{job['schedule']}/runs"))
        return b"\n".join(shown).decode()
