"""Producers and workers for a simulated cluster of any size, and the phases whose traffic `benchmarks/scenarios/scale.py` counts.

The load grows with the cluster: each node has one producer and one worker, and their rates do not depend on the number of nodes. Both make
the HTTP requests that the Python SDK makes. Every phase ends only when each acknowledged job has been run and completed.

`Load` puts all jobs in one queue. `TenantLoad` spreads them over many tenants, with limits and callbacks.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import count
from typing import Any, Final

from multidict import CIMultiDict

from tests.harness.http import Body, call_with_headers
from tests.harness.virtual_cluster import Down, Gone
from tests.harness.virtual_zones import Traffic, VirtualZones
from tests.harness.world import ensure
from wheelsched.api.executor_api import ExecutorRequestHandler
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.limits import RETRY_KEY_PREFIX
from wheelsched.core.placed_keys import PLACE_HEADER
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.node import Node
from wheelsched.services.callbacks.executor_handoff import CallbackExecutorSession

QUEUE: Final = "work"
PAYLOAD: Final = "x" * 498  # 500 bytes of JSON
SLOTS: Final = 32
RUN_S: Final = 0.02
REPORT_LINGER_S: Final = 0.005
LEASE_S: Final = 3
RETRY_S: Final = 0.1
CALLBACK_S: Final = 0.3
SETTLE_S: Final = 6  # a queue's demand is sent in full for a few seconds after its last claim
CONCURRENCY_MAX, RATE_PER_S = 2, 10


@dataclass(frozen=True)
class Phase:
    """What one phase cost, and how late its jobs reached their workers, in ascending order."""

    traffic: Traffic
    lateness_ms: Sequence[int]

    @property
    def jobs(self) -> int:
        return len(self.lateness_ms)

    def added_messages_per_job(self, idle: Phase) -> float:
        """Return the messages per job beyond those that the cluster sends while it is idle."""
        return (self.traffic.messages - idle.traffic.messages * self.traffic.seconds / idle.traffic.seconds) / self.jobs


class Client:
    """Calls one node, and moves on to another when that one fails. It remembers the place that the node last named."""

    def __init__(self, cluster: VirtualZones, name: str, rng: random.Random, tenant: str = "default") -> None:
        self.tenant = tenant
        self._cluster = cluster
        self._name = name
        self._rng = rng
        self._place = ""

    def new_key(self) -> str:
        return f"{RETRY_KEY_PREFIX}{self._place}{' ' if self._place else ''}{self._rng.getrandbits(96):024x}"

    async def post(self, path: str, body: Any, **headers: str) -> Any:
        """Repeat a request until a node accepts it, and return the response."""
        headers["Wheelsched_Tenant"] = self.tenant
        while True:
            name = self._name
            try:
                response, sent = await self._cluster.run_on(name, lambda node: call_with_headers(node, "POST", path, body, **headers))
            except (Down, Gone, Unavailable, OutcomeUnknown):
                if self._name == name:
                    self._name = self._rng.choice(self._cluster.names)
                await asyncio.sleep(RETRY_S)
            else:
                self._place = sent.get(PLACE_HEADER, self._place)
                return response


class OwnKeyClient(Client):
    """A client whose caller chooses the idempotency keys, which scatter its jobs over all groups."""

    def new_key(self) -> str:
        return f"order-{self._rng.getrandbits(96):024x}"


class Worker:
    """Long-polls for as many jobs as it has free slots. Outcomes go with the next claim, which then does not wait, or else on their own."""

    def __init__(self, load: Load, client: Client, name: str) -> None:
        self._load = load
        self._client = client
        self._name = name
        self._free = SLOTS
        self._freed = asyncio.Event()
        self._unsent: list[dict[str, Any]] = []

    async def run(self) -> None:
        while True:
            if not self._free:
                self._freed.clear()
                await self._freed.wait()
            ended, self._unsent = self._unsent, []
            body = {"max": self._free, "lease_s": LEASE_S, "worker": self._name}
            body |= {"completions": [_completion(job) for job in ended]} if ended else {"wait_s": 20}
            response = await self._client.post(f"/v1/queues/{QUEUE}:claim", body)
            self._on_results(ended, response.get("results", ()))
            if jobs := response["jobs"]:
                self._free -= len(jobs)
                self._load.on_started(jobs, self._client.tenant)
                self._load.spawn(self._run_jobs(jobs))

    async def _run_jobs(self, jobs: list[dict[str, Any]]) -> None:
        await asyncio.sleep(RUN_S)
        self._load.running[self._client.tenant] -= len(jobs)
        self._free += len(jobs)
        self._freed.set()
        await self._report(jobs, REPORT_LINGER_S)

    async def _report(self, jobs: list[dict[str, Any]], after_s: float) -> None:
        self._unsent += jobs
        await asyncio.sleep(after_s)
        ended, self._unsent = self._unsent, []
        if ended:
            response = await self._client.post("/v1/attempts:complete", {"completions": [_completion(job) for job in ended]})
            self._on_results(ended, response["results"])

    def _on_results(self, jobs: list[dict[str, Any]], results: Sequence[dict[str, Any]]) -> None:
        statuses = [(job, result["status"]) for job, result in zip(jobs, results, strict=True)]
        self._load.completed.update(job["job_id"] for job, status in statuses if status == 200)
        if again := [job for job, status in statuses if status >= 500]:
            self._load.spawn(self._report(again, RETRY_S))


def _completion(job: dict[str, Any]) -> dict[str, Any]:
    return {"token": job["lease_token"], "outcome": "succeeded"}


class Load:
    """The producers and workers of a cluster, and the record of their jobs. The workers run from `start` to the end of `async with`."""

    def __init__(self, cluster: VirtualZones, *, seed: int = 0) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"load {seed}")
        self._tasks: dict[asyncio.Future[None], None] = {}
        self._producers = [Client(cluster, name, self._rng) for name in cluster.names]
        self._lateness_ms: dict[str, int] = {}  # of each job's first start
        self.acknowledged: set[str] = set()
        self.completed: set[str] = set()
        self.running: Counter[str] = Counter()  # by tenant
        self.most_running: Counter[str] = Counter()

    def spawn(self, work: Awaitable[None]) -> asyncio.Future[None]:
        task = asyncio.ensure_future(work)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Future[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._cluster.loop.failures.append(error)

    async def start(self, names: Sequence[str] = ()) -> None:
        """Connect a worker to each of these nodes, or to all, and have each producer enqueue one job, to learn a place."""
        for name in names or self._cluster.names:
            self.spawn(Worker(self, Client(self._cluster, name, self._rng), f"worker-{name}").run())
        await self._phase(asyncio.gather(*(self._enqueue(producer, 1) for producer in self._producers)))

    async def __aenter__(self) -> Load:
        return self

    async def __aexit__(self, *_error: object) -> None:
        for task in (tasks := list(self._tasks)):
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def on_started(self, jobs: Sequence[dict[str, Any]], tenant: str) -> None:
        self.running[tenant] += len(jobs)
        self.most_running[tenant] = max(self.most_running[tenant], self.running[tenant])
        now_ms = self._cluster.clock.wall_ms()
        for job in jobs:
            lateness_ms = now_ms - round(datetime.fromisoformat(job["fire_at"]).timestamp() * 1000)
            ensure(lateness_ms >= 0, "never_early", job=job["job_id"], lateness_ms=lateness_ms)
            self._lateness_ms.setdefault(job["job_id"], lateness_ms)

    async def _enqueue(self, producer: Client, size: int, **fields: Any) -> None:
        job = {"queue": QUEUE, "payload": PAYLOAD, **fields}
        if size == 1:
            self.acknowledged.add((await producer.post("/v1/jobs", job, Idempotency_Key=producer.new_key()))["job_id"])
            return
        jobs = [job | {"idempotency_key": producer.new_key()} for _ in range(size)]
        while jobs:
            results = (await producer.post("/v1/jobs:batch", {"jobs": jobs}))["results"]
            ensure(all(not 400 <= result["status"] < 500 for result in results), "jobs_are_valid", results=results)
            self.acknowledged.update(result["job"]["job_id"] for result in results if "job" in result)
            jobs = [job for job, result in zip(jobs, results, strict=True) if "job" not in result]

    def _enqueue_for(self, producer: Client, size: int, **fields: Any) -> Awaitable[None]:
        """Make the next request of a node's producer."""
        return self._enqueue(producer, size, **fields)

    async def _produce(self, rate: float, size: int, goes_on: Callable[[int], bool]) -> None:
        """Have each producer enqueue `rate` jobs a second, `size` at a time at a random moment of each period, while `goes_on(sent)`."""
        loop, period_s = self._cluster.loop, size / rate
        began_s = loop.time()

        async def produce(producer: Client) -> None:
            requests = []
            for sent in count():
                if not goes_on(sent):
                    break
                await asyncio.sleep(began_s + (sent + self._rng.random()) * period_s - loop.time())
                requests.append(self.spawn(self._enqueue_for(producer, size)))
            await asyncio.gather(*requests)

        await asyncio.gather(*map(produce, self._producers))

    async def _phase(self, work: Awaitable[object]) -> Phase:
        before, earlier = self._cluster.traffic(), self.acknowledged.copy()
        await work
        await self._cluster.until(lambda: self.acknowledged <= self.completed, "never_lost")
        ensure(self._lateness_ms.keys() == self.acknowledged, "a_retried_create_makes_one_job")
        return Phase(self._cluster.traffic().since(before), sorted(self._lateness_ms[job] for job in self.acknowledged - earlier))

    def _instant_after(self, seconds: float) -> str:
        return datetime.fromtimestamp(self._cluster.clock.wall_ms() / 1000 + seconds, UTC).isoformat(timespec="milliseconds")

    # Phases.

    async def idle(self, seconds: float) -> Phase:
        return await self._phase(asyncio.sleep(seconds))

    async def steady(self, *, rate: float, size: int, seconds: float) -> Phase:
        """Enqueue `rate` jobs a second for each node, due at once, in requests of `size`."""
        return await self._phase(self._produce(rate, size, lambda sent: sent < seconds * rate / size))

    async def burst(self, jobs_per_node: int, *, size: int = 100) -> Phase:
        """Enqueue jobs that all come due at one instant, as at the top of an hour."""
        run_at = self._instant_after(0.5)

        async def enqueue(producer: Client) -> None:
            for _ in range(jobs_per_node // size):
                await self._enqueue(producer, size, run_at=run_at)

        return await self._phase(asyncio.gather(*map(enqueue, self._producers)))

    async def during(self, event: Awaitable[None], *, rate: float) -> Phase:
        """Enqueue `rate` single jobs a second for each node until `event` is over.

        The traffic leaves out the wait for the last jobs, because one lost lease would add many seconds of idle messages.
        """
        happening = self.spawn(event)
        before = after = self._cluster.traffic()

        async def produce() -> None:
            nonlocal after
            await self._produce(rate, 1, lambda _sent: not happening.done())
            after = self._cluster.traffic()

        return replace(await self._phase(produce()), traffic=after.since(before))


class Executor:
    """Claims a node's callbacks over the executor's private API, and reports success after `CALLBACK_S` without sending anything."""

    def __init__(self, load: Load, cluster: VirtualZones, name: str) -> None:
        self._load = load
        self._cluster = cluster
        self._name = name
        node = cluster.nodes[name]
        self._api = ExecutorRequestHandler(node, CallbackExecutorSession(node, node.dispatcher.callbacks, node.metrics, lambda _: None))

    async def run(self) -> None:
        while True:
            if jobs := (await self._post("/v1/claims", {"max": 250, "wait_s": 20, "worker": f"executor.{self._name}"}))["jobs"]:
                for job in jobs:
                    self._load.on_started([job], job["tenant"])
                self._load.spawn(self._call(jobs))

    async def _call(self, jobs: list[dict[str, Any]]) -> None:
        await asyncio.sleep(CALLBACK_S)
        self._load.running.subtract(job["tenant"] for job in jobs)
        response = await self._post("/v1/attempts:complete", {"completions": [_completion(job) | {"endpoint": "success"} for job in jobs]})
        self._load.completed.update(job["job_id"] for job, result in zip(jobs, response["results"], strict=True) if result["status"] == 200)

    async def _post(self, path: str, body: Any) -> Any:
        async def post(_node: Node) -> Any:
            response, _ = await self._api.handle("POST", path, CIMultiDict(), Body(json.dumps(body).encode()))
            ensure(response.status == 200, "the_executor_is_served", path=path, response=response.body)
            return json.loads(response.body)

        return await self._cluster.run_on(self._name, post)


@dataclass(frozen=True)
class Tenant:
    """A tenant with one queue. `limits` are that queue's settings, and `fields` are those that all its jobs have."""

    client: Client
    limits: dict[str, int]
    fields: dict[str, Any]


class TenantLoad(Load):
    """Spreads the jobs over tenants that each have one queue, and pass their own idempotency keys.

    Every second tenant has a callback host, and each of the others has a worker. Of both kinds, a tenth have a concurrency limit and a
    tenth have a rate limit. The nodes must stay up, because a restarted node would get no executor.
    """

    def __init__(self, cluster: VirtualZones, tenant_count: int, *, seed: int = 0) -> None:
        super().__init__(cluster, seed=seed)
        self.tenants = [self._new_tenant(number) for number in range(tenant_count)]

    def _new_tenant(self, number: int) -> Tenant:
        name = f"tenant-{number}"
        limits = {0: {"max_concurrency": CONCURRENCY_MAX}, 1: {"rate_per_s": RATE_PER_S}}.get(number // 2 % 10, {})
        fields = {"target": {"type": "http", "url": f"https://{name}.example/jobs"}} if number % 2 else {}
        return Tenant(OwnKeyClient(self._cluster, self._rng.choice(self._cluster.names), self._rng, name), limits, fields)

    async def start(self, names: Sequence[str] = ()) -> None:
        """Create the tenants, connect their workers to these nodes or to all, and run one job of each, which creates its queue and keys."""
        cluster, names = self._cluster, names or self._cluster.names
        for some in (self.tenants[start : start + 100] for start in range(0, len(self.tenants), 100)):
            await asyncio.gather(*map(self._create, some))
        for name in cluster.names:
            self.spawn(self._new_executor(name).run())
        for tenant in self.tenants:
            if not tenant.fields:
                self.spawn(Worker(self, Client(cluster, self._rng.choice(names), self._rng, tenant.client.tenant), "worker").run())
        await self.top_of_hour(1, ahead_s=0)
        await asyncio.sleep(SETTLE_S)

    def _new_executor(self, name: str) -> Executor:
        return Executor(self, self._cluster, name)

    async def _create(self, tenant: Tenant) -> None:
        node, name = self._cluster.names[0], tenant.client.tenant
        await self._cluster.call(node, "PUT", f"/v1/tenants/{name}", {})
        if tenant.limits:
            await self._cluster.call(node, "PUT", f"/v1/queues/{QUEUE}", tenant.limits, Wheelsched_Tenant=name)

    def _enqueue_for(self, producer: Client, size: int, **fields: Any) -> Awaitable[None]:
        """Let a random tenant make the request instead of the node's producer."""
        tenant = self._rng.choice(self.tenants)
        return self._enqueue(tenant.client, size, **tenant.fields, **fields)

    async def top_of_hour(self, jobs_per_tenant: int, *, ahead_s: float = 0.5) -> Phase:
        """Have every tenant enqueue jobs that all come due at one instant."""
        run_at = self._instant_after(ahead_s)
        requests = (self._enqueue(tenant.client, jobs_per_tenant, run_at=run_at, **tenant.fields) for tenant in self.tenants)
        phase = await self._phase(asyncio.gather(*requests))
        for tenant in self.tenants:
            most, limit = self.most_running[tenant.client.tenant], tenant.limits.get("max_concurrency")
            ensure(limit is None or most <= limit, "a_concurrency_limit_holds", tenant=tenant.client.tenant, running=most)
        return phase


async def lose_zone(cluster: VirtualZones, zone: str, *, seconds: float) -> None:
    """After half a second, cut a zone's links and its power for good, and then let `seconds` pass."""
    await asyncio.sleep(0.5)
    lost = [name for name in cluster.names if cluster.zone_of(name) == zone]
    cluster.cut(lost, set(cluster.names).difference(lost))
    await cluster.kill(*lost)
    await asyncio.sleep(seconds)


async def upgrade_all(cluster: VirtualZones) -> None:
    """Upgrade the nodes one after another, and wait for the switch of the data format, which must not come before the last."""
    for name in cluster.names:
        ensure(2 not in cluster.formats(), "the_format_waits_for_all_nodes", next=name)
        await cluster.upgrade(name)
    await cluster.until(lambda: cluster.formats() == {NEWEST_FORMAT}, "the_format_switches")
    await asyncio.sleep(1)
