"""`TestNode`: a real node that runs in memory on a virtual clock, with its own client."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NoReturn, TypeVar

import msgspec

from wheelsched.api import Api, HttpServer, serve
from wheelsched.api.codec.job_history import archive_line
from wheelsched.client import AsyncClient, ClaimedJob, CodecError, Completion
from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.encoding import format_instant as instant_of
from wheelsched.client.types import UndecodedJob
from wheelsched.core.errors import WheelschedError
from wheelsched.core.instants import parse_instant
from wheelsched.core.limits import CLAIM_JOBS_MAX, LEASE_S_MAX
from wheelsched.core.settings import Settings
from wheelsched.leasing.lease import is_lost
from wheelsched.leasing.report import OutcomeReport, Resend, judge_report
from wheelsched.node import Node
from wheelsched.node.build import open_alone
from wheelsched.store.memory import MemoryStore
from wheelsched.store.object_store import ObjectStore
from wheelsched.testing.clock import SteppedClock
from wheelsched.testing.direct import DirectTransport, Gone
from wheelsched.testing.perform import Ended, run_attempt, run_batch
from wheelsched.worker import App, Task
from wheelsched.worker.attempt.concealed_errors import concealed
from wheelsched.worker.attempt.links import ClientLink
from wheelsched.worker.attempt.retry_rules import with_options
from wheelsched.worker.outcomes import is_failure
from wheelsched.worker.tasks.batch_task import BatchTask
from wheelsched.worker.tasks.queue_settings import sync_settings
from wheelsched.worker.tasks.schedules import SchedulePolicy, sync_schedules

START: Final = "2026-01-03T04:05:06.007Z"  # every field of a date differs

# What is needed for a node that opens in a millisecond, with all it has in common with a large one.
_SETTINGS: Final[Mapping[str, Mapping[str, Any]]] = {
    "cluster": {"group_count": 4},
    "store": {"kind": "memory"},
    "clock": {"kind": "virtual"},
    # A loop that lags says how busy the machine of the tests is, and nothing else here depends on real time.
    "scheduler": {"loop_lag_max_ms": 86_400_000, "canary_interval_s": 0},
}
# A handler that makes the next job at once, for ever, would otherwise look like a test that hangs.
_JOBS_MAX: Final = 10_000

T = TypeVar("T")


@asynccontextmanager
async def open_test_node(
    *, seed: int = 0, start: datetime | str = START, settings: Settings | Mapping[str, Mapping[str, Any]] | None = None, serve: bool = False
) -> AsyncIterator[TestNode]:
    """Start a `TestNode` for the duration of an `async with` block.

    Args:
        seed: Seeds all randomness, so that the same seed gives the same run.
        start: The clock's initial time.
        settings: Settings in the structure of the configuration file, as in `{"scheduler": {"horizon_s": 60}}`.
        serve: Also listen for HTTP on a free loopback port, at `url`.
    """
    node = TestNode(seed=seed, start=start, settings=settings, serve=serve)
    await node.open()
    try:
        yield node
    finally:
        await node.close()


class TestNode:
    """A real node that runs in memory, on a clock that only the test moves. Create one with `open_test_node`.

    Its `client` attribute is an `AsyncClient` that reaches the whole API without a socket. Its `clock` is a `SteppedClock`.

    Args:
        seed: Seeds all randomness, so that the same seed gives the same run.
        start: The clock's initial time.
        settings: Settings in the structure of the configuration file, as in `{"scheduler": {"horizon_s": 60}}`.
        serve: Also listen for HTTP on a free loopback port, at `url`.
    """

    __test__ = False  # no test class, whatever its name begins with

    def __init__(
        self,
        *,
        seed: int = 0,
        start: datetime | str = START,
        settings: Settings | Mapping[str, Mapping[str, Any]] | None = None,
        serve: bool = False,
    ) -> None:
        self.settings = settings if isinstance(settings, Settings) else settings_of(settings)
        self.clock = SteppedClock(_ms_of(start))
        self.rng = random.Random(seed)
        self.store = MemoryStore(fatal=_fail)
        self.restart_count = 0
        self._blobs: ObjectStore | None = None
        self._api: Api | None = None
        self.client = AsyncClient(transport=DirectTransport(self))
        self._serve = serve
        self._port = 0
        self._closed_store: MemoryStore | None = None
        self._server: HttpServer | None = None
        self._node: Node | None = None
        self._running: asyncio.Task[None] | None = None

    # Life.

    @property
    def node(self) -> Node:
        """The server's internal node object. Its methods are not part of the stable API."""
        assert self._node is not None, "the node is not open"
        return self._node

    @property
    def api(self) -> Api | None:
        """The server's internal request handler, or None while the node is stopped."""
        if self._api is None and self._node is not None:
            # Not before it is needed: it draws from the seed, which is to give the same run with and without a client.
            self._api = Api(self._node)
        return self._api

    @property
    def url(self) -> str:
        """The node's HTTP address, which requires `serve=True` and stays the same after a restart.

        The node runs on the test's event loop, so a blocking `Client` on that loop hangs. Use an `AsyncClient` or `asyncio.to_thread`.
        """
        assert self._server is not None, "open the node with serve=True"
        return f"http://127.0.0.1:{self._port}"

    @property
    def now(self) -> datetime:
        """The current time on the virtual clock."""
        return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=self.clock.wall_ms())

    async def open(self, *, settle: bool = True, load: bool = True) -> None:
        """Start the node with its stored data. `open_test_node` calls this for you; call it yourself after `crash` or `close`.

        Args:
            settle: Wait until everything that is due has fired. If False, schedules make their decisions when the clock next moves.
            load: Wait until the node has loaded its jobs.
        """
        if self.store is self._closed_store:
            self.store = self.store.crash(1.0)  # A closed store rejects everything, so continue with a full copy.
        self._node = await self._open_node()
        self._node.blobs.objects = self._blobs = self._blobs or self._node.blobs.objects  # in memory, yet they outlast a restart
        self._running = asyncio.create_task(self._node.run(settles=False), name="test node")
        if load:
            await self.while_running(self._wait_loaded())
        if settle:
            await self.settle()
        if self._serve:
            self._server = await serve(self._node, host="127.0.0.1", port=self._port)
            self._port = self._server.port

    async def _open_node(self) -> Node:
        return await open_alone(self.settings, store=self.store, clock=self.clock, rng=self.rng, archive_line=archive_line)

    async def _wait_loaded(self) -> None:
        while not self.node.dispatcher.is_loaded:  # noqa: ASYNC110  # each turn of the loop reads on
            await asyncio.sleep(0)

    async def close(self) -> None:
        """Stop the node cleanly, after finishing pending writes."""
        if self._running is None:
            return
        self.node.drain()
        if self._api is not None:
            self._api.shared.end_polls()
        if self._server is not None:
            await self._server.drain(self.settings.http.drain_s)
        self.node.stop()
        try:
            await self._running
        finally:
            self._closed_store = self.store
            await self._forget()

    async def crash(self, *, keep_bytes_fraction: float = 0.0) -> None:
        """Simulate a power failure. Unsynced writes are lost, except for the first `keep_bytes_fraction` of them, and pending requests
        fail.
        """
        assert self._running is not None, "the node is not open"
        self.store = self.store.crash(keep_bytes_fraction)
        self._running.cancel()
        with suppress(asyncio.CancelledError, Exception):
            await self._running
        await self._forget()

    async def crash_and_restart(self, *, keep_bytes_fraction: float = 0.0) -> None:
        """Simulate a power failure and restart. No time passes, and leases start again at their full length.

        Unsynced writes are lost, except for the first `keep_bytes_fraction` of them.
        """
        await self.crash(keep_bytes_fraction=keep_bytes_fraction)
        self.restart_count += 1
        await self.open()

    async def graceful_restart(self) -> None:
        """Stop the node cleanly and start it again with the same data."""
        await self.close()
        self.restart_count += 1
        await self.open()

    async def _forget(self) -> None:
        self._node = self._running = self._api = None
        if self._server is not None:
            server, self._server = self._server, None
            await server.close()

    async def while_running(self, call: Awaitable[T]) -> T:
        """Await `call`, but raise if the node stops first, so that a test never hangs on a stopped node."""
        running = self._running
        assert running is not None, "the node is not open"
        pending = asyncio.ensure_future(call)
        pending.add_done_callback(_retrieve)
        try:
            await asyncio.wait({pending, running}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            if not pending.done():
                pending.cancel()
        if pending.cancelled() or not pending.done():
            if running.done() and not running.cancelled():
                running.result()
            raise Gone("the node has stopped")
        return pending.result()

    # Time.

    async def advance(self, *, s: Seconds = 0.0, to: datetime | str | int | None = None) -> int:
        """Move the clock forward and return the new time in Unix milliseconds. Timers on the way fire in order, each at its own time.

        Args:
            s: How many seconds to advance.
            to: The time to advance to, instead of `s`.
        """
        await self.while_running(self.node.time_travel.advance(self._target_ms(s, to)))
        return self.clock.wall_ms()

    def _target_ms(self, s: Seconds, to: datetime | str | int | None) -> int:
        return self.clock.wall_ms() + round(seconds(s) * 1000) if to is None else _ms_of(to)

    async def settle(self) -> None:
        """Process everything that is due now, without moving the clock."""
        await self.while_running(self.node.time_travel.settle())

    async def step_wall_clock(self, *, s: float = 0.0) -> None:
        """Set the wall clock forward by `s` seconds, or back if negative, as NTP might. Then settle. Monotonic time does not move."""
        self.clock.step_wall(ms=round(s * 1000))
        await self.settle()

    # Work.

    async def work_off(self, app: App, *, schedules: bool = False) -> list[Ended]:
        """Run the handlers of `app` on every job that is due, one job or batch at a time, and return their outcomes.

        Jobs that the app's tasks enqueue go to this node, and also run if they are due. Retries wait for their backoff, so `advance` first.
        With `schedules`, first store the tasks' schedules and queue settings, as a starting worker does.
        """
        with app.using(self.client):
            return await work_off(self.client, app, schedules=schedules)


async def work_off(client: AsyncClient, app: App, *, schedules: bool, done: int = 0) -> list[Ended]:
    """Claim and run jobs until none is due. `done` jobs have already run since the clock last moved."""
    app._check_hooks()
    client = client._with_codec(app._settings.codec)
    if schedules:
        await sync_settings(client, app.tasks.values())
        await sync_schedules(client, app.tasks.values(), SchedulePolicy(), prune=False)
    ended: list[Ended] = []
    while jobs := await _claim(client, app.queues, 1):
        assert done + len(ended) < _JOBS_MAX, f"{_JOBS_MAX} jobs ran without the clock moving, and another is due: {jobs[0]}"
        if isinstance(task := app.tasks[jobs[0].queue]._for_job(jobs[0]), BatchTask):
            while (room := task.limits.max_size - len(jobs)) and (more := await _claim(client, [task.queue], room)):
                jobs += more
        ended += await _work_on(client, app, jobs)
    return ended


async def _claim(client: AsyncClient, queues: Sequence[str], count: int) -> list[ClaimedJob]:
    jobs_max = min(count, CLAIM_JOBS_MAX)
    return list(await client.claim(queues, jobs_max=jobs_max, lease_s=LEASE_S_MAX, worker="test", enforces_timeouts=True))


async def _work_on(client: AsyncClient, app: App, jobs: Sequence[ClaimedJob]) -> list[Ended]:
    """Run and report claimed jobs. There are several only if they were claimed for a batch, but some may have other handlers."""
    link, unreported = ClientLink(client, app._settings.job_logs), {claimed.lease_token for claimed in jobs}
    by_task: dict[Task[Any], list[ClaimedJob]] = {}
    ends: list[Ended] = []
    try:
        for claimed in jobs:
            if type(claimed) is UndecodedJob:
                raise CodecError(f"the app cannot decode {claimed.job_id}; give it the codec and the key of that job")
            task = app.tasks[claimed.queue]._for_job(claimed)
            if options := task._missing_options(claimed):
                await client.set_defaults(claimed.lease_token, **options)
            by_task.setdefault(task, []).append(with_options(claimed, options) if options else claimed)
        for task, claims in by_task.items():
            if isinstance(task, BatchTask):
                ran = await run_batch(task, claims, hooks=app._hooks, link=link)
            else:
                ran = [await run_attempt(task, claimed, hooks=app._hooks, link=link) for claimed in claims]
            for end in ran:
                unreported.remove(end.job.lease_token)
                ends.append(await _end_attempt(client, app, end))
    except (asyncio.CancelledError, CodecError):
        for token in unreported:
            await client.release(token)
        raise
    return ends


async def _end_attempt(client: AsyncClient, app: App, end: Ended) -> Ended:
    claimed, token, job_logs = end.job._claimed, end.job.lease_token, app._settings.job_logs
    if app._settings.codec is not None:
        end = replace(end, error=concealed(Completion(token, end.outcome, end.error), end.exception).error)
    try:
        if end.log and (job_logs == "always" or is_failure(Completion(token, end.outcome, end.error))):
            await client.heartbeat(token, log=end.log)
        if not end.uses_attempt:
            signs = end.job._signs
            await client.release(token, delay_s=end.retry_after_s or (0.001 if signs.is_acknowledged else None), suspect=signs.is_suspect)
            return replace(end, status=(await client.jobs.get(claimed.job_id)).status)
        return await _report(client, token, end)
    except WheelschedError as error:
        if not is_lost(error):
            raise
        # The handler moved the clock past its own timeout.
        return replace(end, status=(await client.jobs.get(claimed.job_id)).status)


async def _report(client: AsyncClient, token: str, end: Ended) -> Ended:
    """Report an outcome as a worker does, but raise where a worker would wait for the node."""
    report = OutcomeReport(Completion(token, end.outcome, end.error, end.result, end.retry_after_s))
    while True:
        sent = report.completion
        try:
            done = await client.complete(token, sent.outcome, error=sent.error, result=sent.result, retry_after_s=sent.retry_after_s)
            return replace(end, result=sent.result, error=sent.error, status=done.status)
        except WheelschedError as error:
            if judge_report(report, error) is not Resend.NOW:
                raise


def settings_of(given: Mapping[str, Mapping[str, Any]] | None = None) -> Settings:
    """Settings of a test node, with what is given in the place of its defaults."""
    sections = {name: dict(section) for name, section in _SETTINGS.items()}
    for name, section in (given or {}).items():
        sections[name] = {**sections.get(name, {}), **section}
    return msgspec.convert(sections, Settings)


def _ms_of(instant: datetime | str | int) -> int:
    return instant if isinstance(instant, int) else parse_instant(instant_of(instant))


def _retrieve(done: asyncio.Future[Any]) -> None:
    """Whoever awaited a call may have left: its error is no lost one."""
    if not done.cancelled():
        done.exception()


def _fail(message: str) -> NoReturn:
    raise AssertionError(message)
