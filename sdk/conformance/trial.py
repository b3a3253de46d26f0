"""One run of one scenario: a worker process with a queue, a proxy and a hold server of its own, and the steps that scenarios share."""

from __future__ import annotations

import asyncio
import inspect
import secrets
import shlex
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any, Final, TypeVar

from sdk.conformance.calls import Call
from sdk.conformance.holds import Hold, HoldServer
from sdk.conformance.proxy import Effect, FaultyProxy
from sdk.conformance.rules import Rule, RuleBroken, require
from sdk.conformance.worker_process import WorkerDidNotStart, WorkerProcess
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import AsyncClient, Job, RetryPolicy

START_S_MAX: Final = 60.0
POLL_S: Final = 0.05
CALLS_SHOWN: Final = 12
_MALFORMED_STATUSES: Final = (400, 405, 406, 415)

T = TypeVar("T")


@dataclass(frozen=True)
class Timing:
    """The times of one trial.

    Attributes:
        lease_s: The lease that the worker is told to claim with.
        patience_s: How long to wait for each thing that the worker has to do.
        job_timeout_s: The `timeout_s` of a job that is meant to exceed it.
    """

    lease_s: int
    patience_s: int
    job_timeout_s: int = 1


@dataclass(frozen=True)
class HeldJob:
    """A job whose handler has started, and runs until `hold.finish` is set."""

    job_id: str
    token: str
    claimed_at_s: float
    hold: Hold


class Trial:
    """A scenario calls `connect`, may inject faults into `proxy`, and then calls `start_worker`. `cleanup` ends all that they start."""

    proxy: FaultyProxy
    client: AsyncClient  # goes straight to the nodes

    def __init__(self, command: Sequence[str], node_url: str, folder: Path, timing: Timing, cleanup: AsyncExitStack) -> None:
        self._command = command
        self._node_url = node_url
        self._folder = folder
        self._cleanup = cleanup
        self._holds = HoldServer()
        self._worker: WorkerProcess | None = None
        self._may_exit = False
        self._queue = f"conformance-{secrets.token_hex(4)}"
        self.timing = timing

    # Setting up

    async def connect(self, *, url_count: int = 1) -> None:
        """Put the proxy in front of the node that all scenarios share. The worker gets `url_count` URLs for that node."""
        await self._connect([self._node_url] * url_count)

    async def connect_to_cluster(self) -> ClusterProcesses:
        """Start a cluster of three nodes for this trial alone. The proxy's URLs are in the order of the cluster's `names`."""
        cluster = ClusterProcesses(self._folder / self._queue, 3, group_count=2)
        self._cleanup.callback(cluster.kill)
        for node in cluster.nodes.values():
            node.spawn()
        ready = asyncio.ensure_future(asyncio.to_thread(cluster.wait_ready))
        # A thread cannot be cancelled, so it has to finish before the nodes are killed.
        self._cleanup.push_async_callback(asyncio.wait, [ready])
        await asyncio.shield(ready)
        await self._connect([node.url for node in cluster.nodes.values()])
        return cluster

    async def _connect(self, node_urls: Sequence[str]) -> None:
        self.client = await self._cleanup.enter_async_context(AsyncClient(node_urls, retries=20))
        self.proxy = FaultyProxy(node_urls)
        for server in (self.proxy, self._holds):
            self._cleanup.push_async_callback(server.close)
            await server.start()

    async def start_worker(self, *, slots: int = 4, grace_s: int = 1) -> None:
        """Start the worker, and wait for its first claim."""
        variables = {
            "WHEELSCHED_URL": ",".join(self.proxy.urls),
            "CONFORMANCE_QUEUE": self._queue,
            "CONFORMANCE_SLOTS": str(slots),
            "CONFORMANCE_LEASE_S": str(self.timing.lease_s),
            "CONFORMANCE_GRACE_S": str(grace_s),
        }
        worker = self._worker = WorkerProcess(self._command, variables)
        self._cleanup.callback(worker.kill)
        deadline_s = time.monotonic() + START_S_MAX
        while not (claims := self.proxy.find("claim")):
            if (status := worker.exit_status) is not None:
                raise self._did_not_start(f"exited with status {status} before it sent a claim")
            if time.monotonic() > deadline_s:
                raise self._did_not_start(f"sent no claim to WHEELSCHED_URL within {START_S_MAX:g} s")
            await asyncio.sleep(POLL_S)
        if (lease_s := claims[0].fields.get("lease_s")) != self.timing.lease_s:
            raise self._did_not_start(f"claimed with lease_s {lease_s!r}, but CONFORMANCE_LEASE_S is {self.timing.lease_s}")

    def _did_not_start(self, why: str) -> WorkerDidNotStart:
        return WorkerDidNotStart("\n".join([f"{shlex.join(self._command)} {why}", *self.evidence()]))

    # Acting

    async def enqueue(self, payload: Any, *, max_attempts: int = 1, **options: Any) -> str:
        """Create a job in the worker's queue, and return its id."""
        retry = RetryPolicy(max_attempts=max_attempts, initial_backoff_s=0.1, max_backoff_s=0.1)
        return (await self.client.jobs.create(self._queue, payload, retry=retry, **options)).job_id

    async def enqueue_held_job(self, *, acknowledge: bool = False, on_stop: str | None = None, **options: Any) -> tuple[str, Hold]:
        """Enqueue a `hold` job, and return its id and its hold."""
        hold = self._holds.add()
        payload = {"action": "hold", "url": hold.url, "acknowledge": acknowledge}
        if on_stop is not None:
            payload["on_stop"] = on_stop
        return await self.enqueue(payload, **options), hold

    async def start_held_job(self, rule: Rule, **options: Any) -> HeldJob:
        """Enqueue a `hold` job, and wait until its handler runs."""
        job_id, hold = await self.enqueue_held_job(**options)

        async def has_started() -> bool:
            job = await self.client.jobs.get(job_id)
            require(hold.started or not job.is_final, rule, f"a hold job ended before its handler started: {describe(job)}")
            return hold.started > 0

        await self.wait(rule, "the handler of a hold job to start", has_started)
        claimed = [(claim, job) for claim in self.proxy.find("claim") for job in claim.reply.get("jobs", ()) if job["job_id"] == job_id]
        claim, job = claimed[-1]
        return HeldJob(job_id, job["lease_token"], claim.answered_at_s, hold)

    def send_sigterm(self) -> None:
        assert self._worker is not None
        self._may_exit = True
        self._worker.terminate()

    # Waiting and checking

    async def wait(self, rule: Rule, what: str, condition: Callable[[], T | Awaitable[T]]) -> T:
        """Return the first true value of `condition`. Raise `RuleBroken` if the patience runs out, or at once if waiting is pointless."""
        assert self._worker is not None
        deadline_s = time.monotonic() + self.timing.patience_s
        while True:
            # Read these first, so that the condition gets one more look after the worker's exit or after a stall of this process.
            status, is_late = self._worker.exit_status, time.monotonic() > deadline_s
            for call in self.proxy.calls:
                if call.status in _MALFORMED_STATUSES:
                    raise RuleBroken(Rule.VALID_REQUESTS, f"the node rejected a request ({call}): {call.reply.get('detail')!r}")
            value = condition()
            if value := await value if inspect.isawaitable(value) else value:
                return value
            require(status is None or self._may_exit, rule, f"the worker exited with status {status} while the suite waited for {what}")
            require(not is_late, rule, f"waited {self.timing.patience_s} s in vain for {what}")
            await asyncio.sleep(POLL_S)

    async def wait_heartbeat(self, rule: Rule, job: HeldJob, what: str, accept: Callable[[Call], object] = lambda call: True) -> Call:
        """Wait for a successful heartbeat that `accept` is true for. Until then, the job's attempt and handler must stay alive."""

        async def find() -> Call | None:
            outcome, was_stopped = await self.first_outcome(job.job_id), job.hold.stopped
            heartbeats = self.proxy.find("heartbeat", job.token)
            if found := next((call for call in heartbeats if call.status == 200 and accept(call)), None):
                return found
            blamed = rule if heartbeats else Rule.SEND_HEARTBEATS
            seen = f"after {len(heartbeats)} heartbeats on a lease of {self.timing.lease_s} s, while the suite waited for {what}"
            require(outcome == "running", blamed, f"the attempt ended as {outcome} {seen}")
            require(not was_stopped, blamed, f"the handler was stopped {seen}")
            return None

        return await self.wait(rule, what, find)

    async def wait_heartbeat_after(self, rule: Rule, job: HeldJob, effect: Effect, what: str) -> None:
        """Make the next heartbeat fail, and wait for a later one to succeed."""
        fault = self.proxy.inject("heartbeat", effect)
        await self.wait_heartbeat(
            rule, job, f"a heartbeat after {what}", lambda call: fault.call and call.received_at_s > fault.call.received_at_s
        )

    async def wait_whole_lease(self, rule: Rule, job: HeldJob, what: str) -> None:
        """Wait until heartbeats have kept the job's attempt alive for longer than one lease from now."""
        lease_end_s = time.monotonic() + self.timing.lease_s
        await self.wait_heartbeat(rule, job, what, lambda call: call.received_at_s > lease_end_s)

    async def wait_stopped(self, rule: Rule, job: HeldJob, cause: str) -> None:
        await self.wait(rule, f"the handler to be stopped after {cause}", lambda: job.hold.stopped)

    async def wait_final(self, rule: Rule, job_id: str, status: str = "SUCCEEDED") -> Job:
        """Wait until the job has finished, and require that it has `status`."""

        async def final() -> Job | None:
            job = await self.client.jobs.get(job_id, fetch_blob=False)
            return job if job.is_final else None

        job = await self.wait(rule, f"the job to become {status}", final)
        require(job.status == status, rule, f"expected the job to become {status}, but {describe(job)}")
        return job

    async def wait_exit(self, rule: Rule) -> None:
        worker = self._worker
        assert worker is not None
        await self.wait(rule, "the worker to exit after SIGTERM", lambda: worker.exit_status is not None)
        require(worker.exit_status == 0, rule, f"the worker exited with status {worker.exit_status} after SIGTERM, instead of 0")

    async def finish(self, rule: Rule, job: HeldJob) -> None:
        """Let a held job's handler return, and require that this one run of it makes the job succeed."""
        require(not job.hold.stopped, rule, "the handler was stopped, although it should have been left to finish")
        job.hold.finish.set()
        await self.wait_final(rule, job.job_id)
        require(job.hold.started == 1, rule, f"the handler ran {job.hold.started} times for one attempt")

    async def echo(self, rule: Rule, value: Any = "next", **options: Any) -> None:
        """Enqueue an `echo` job, and require that it succeeds with `value` as its result."""
        await self.wait_result(rule, await self.enqueue({"action": "echo", "value": value}, **options), value)

    async def wait_result(self, rule: Rule, job_id: str, expected: Any) -> None:
        job = await self.wait_final(rule, job_id)
        require(job.result == expected, rule, f"expected the result {expected!r:.200}, but the node has {job.result!r:.200}")

    async def first_outcome(self, job_id: str) -> str:
        """Return the outcome that the node has for the job's first attempt."""
        return (await self.client.jobs.attempts(job_id))[0].outcome

    def evidence(self) -> list[str]:
        """Return indented lines with the worker's last calls and output."""
        if self._worker is None:
            return []
        runs = [(text, len(list(run))) for text, run in groupby(map(str, self.proxy.calls))][-CALLS_SHOWN:]
        calls = ", ".join(text if count == 1 else f"{text} ({count} times)" for text, count in runs)
        return [f"  last calls: {calls or 'none'}", *(f"  worker: {line}" for line in self._worker.last_output())]


def describe(job: Job) -> str:
    return f"it is {job.status} after attempt {job.attempt}, with the error {job.last_error!r:.300}"
