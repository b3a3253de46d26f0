"""A load generator with many tenants. Each tenant has its own callback host, or a worker that long-polls one of the nodes.

Jobs have the caller's own idempotency keys, and 500-byte payloads that are half random, like the ids and signatures in real ones.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import re
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final, NamedTuple, TypeVar

from benchmarks.harness.client import Claimed, Connection, decode_claims, instant, instant_ms, now_ms
from benchmarks.harness.common import BenchmarkFailed
from benchmarks.harness.gunicorn_host import running_gunicorn
from benchmarks.harness.https_hosts import DOMAIN, HttpsHosts
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.runtime.system_calls import allow_open_files

T = TypeVar("T")

PRECISE, FLEXIBLE = "precise", "flexible"
# Callbacks may go to loopback, where the receivers are.
SETTINGS: Final = {"executor.allow_networks": '["127.0.0.0/8"]'}
RECEIVER_DELAY_S: Final = 0.3
_WORDS: Final = ["invoice", "reminder", "payment", "seat", "hold", "release", "merchant", "settlement", "report", "order", "amount"]
_CALLBACK: Final = re.compile(rb'Wheelsched-Attempt: (\d+).*Wheelsched-Fire-At: (\S+).*"number": ?(\d+), ?"kind": ?"(\w+)"', re.DOTALL)


class Credentials(NamedTuple):
    """What a client needs to reach nodes that use TLS and tokens."""

    tls: ssl.SSLContext
    admin_token: str


class TenantLoad:
    """See `open_load`. `late_ms` has the lateness of each start by the job's kind, and `rejected` counts the requests that failed."""

    def __init__(self, ports: Iterable[int], credentials: Credentials | None = None) -> None:
        self._tls = credentials.tls if credentials else None
        self._tokens: dict[int | None, str] = {None: credentials.admin_token} if credentials else {}  # by tenant
        self.late_ms: dict[str, list[float]] = {PRECISE: [], FLEXIBLE: []}
        self.rejected: Counter[str] = Counter()
        self._ports = list(ports)
        self._rng = random.Random(1)
        self._numbers = itertools.count()
        self.started_at_ms: dict[tuple[int, str], float] = {}  # by the job's number and `fire_at`
        self._idle: list[tuple[float, Connection]] = []
        self._receivers: dict[int, asyncio.Server] = {}
        self._urls: dict[int, str] = {}
        self._servers = AsyncExitStack()
        self.retried_count = 0  # how many requests to the receivers were not a job's first attempt
        self.connection_count = 0  # how many the receivers have accepted
        self._workers: list[asyncio.Task[None]] = []

    @property
    def started_count(self) -> int:
        return len(self.started_at_ms)

    def note_start(self, number: int, kind: str, fire_at: str, attempt: int = 1, at_ms: float | None = None) -> None:
        """Record the lateness of a job's first start, which is now unless `at_ms` is given."""
        self.retried_count += attempt > 1
        if (number, fire_at) not in self.started_at_ms:
            at_ms = self.started_at_ms[number, fire_at] = at_ms or now_ms()
            self.late_ms[kind].append(at_ms - instant_ms(fire_at))

    def take_lateness(self) -> dict[str, list[float]]:
        taken, self.late_ms = self.late_ms, {PRECISE: [], FLEXIBLE: []}
        return taken

    async def wait_started(self, count: int, timeout_s: float = 180, *, kind: str | None = None) -> None:
        """Wait until this many jobs have started in all, or this many of one kind since `take_lateness`."""
        give_up_ms = now_ms() + timeout_s * 1000
        while (started := self.started_count if kind is None else len(self.late_ms[kind])) < count:
            if now_ms() > give_up_ms:
                raise BenchmarkFailed(f"only {started:,} of {count:,} jobs started; rejected: {dict(self.rejected)}")
            await asyncio.sleep(0.05)

    async def add_tenant(self, tenant: int) -> None:
        """Create a tenant, and its own token if the nodes need one."""
        await self.must("PUT", f"/v1/tenants/t{tenant}", None, {})
        if self._tokens:
            body = {"name": "load", "tenant": f"t{tenant}", "scopes": ["produce", "work", "read"]}
            self._tokens[tenant] = (await self.must("POST", "/v1/tokens", None, body))["token"]

    # Producers

    def template(self, tenant: int, kind: str, *, is_callback: bool, queue: str = "q") -> dict[str, Any]:
        """Return a job without a time or a key, as a schedule holds it."""
        text = " ".join(self._rng.choices(_WORDS, k=26))
        payload = {"number": next(self._numbers), "kind": kind, "signature": self._rng.randbytes(118).hex(), "text": text}
        job: dict[str, Any] = {"queue": queue, "payload": payload}
        if kind == FLEXIBLE:
            job["timing"] = {"class": "flexible", "window_s": 1}
        if is_callback:
            job["target"] = {"type": "http", "url": self._urls[tenant]}
        return job

    def job(self, tenant: int, kind: str, due_ms: float, *, is_callback: bool = False, queue: str = "q") -> dict[str, Any]:
        job = self.template(tenant, kind, is_callback=is_callback, queue=queue)
        return job | {"run_at": instant(due_ms), "idempotency_key": f"order-{job['payload']['number']}"}

    async def try_create(self, tenant: int, job: dict[str, Any]) -> bool:
        """Enqueue one job with a single request, and return whether it was accepted."""
        key = job.pop("idempotency_key")
        status, response = await self.request("POST", "/v1/jobs", tenant, job, f"Idempotency-Key: {key}\r\n")
        if status != 201:
            reason = json.loads(response).get("detail") if status else "the connection was lost"
            self.rejected[f"create {status} ({reason})"] += 1
        return status == 201

    async def must(self, method: str, path: str, tenant: int | None, body: Any, *, headers: str = "") -> Any:
        """Send a request until it succeeds for every item, and return the response's JSON."""
        for _ in range(100):
            status, response = await self.request(method, path, tenant, body, headers)
            document = json.loads(response) if 200 <= status < 300 else None
            if document is not None and all(item["status"] < 300 for item in document.get("results", ())):
                return document
            await asyncio.sleep(0.3)
        raise BenchmarkFailed(f"{method} {path} returned {status}: {response[:300]!r}")

    async def request(self, method: str, path: str, tenant: int | None, body: Any = None, headers: str = "") -> tuple[int, bytes]:
        """Send a request to any node. The status is 0 if the connection was lost."""
        while self._idle and self._idle[-1][0] < now_ms() - 20_000:  # the node may have closed it
            self._idle.pop()[1].close()
        connection = self._idle.pop()[1] if self._idle else await self._connect()
        try:
            response = await connection.call(self._encode(method, path, tenant, body, headers))
        except BenchmarkFailed:
            return 0, b""
        self._idle.append((now_ms(), connection))
        return response

    async def _connect(self) -> Connection:
        port = self._rng.choice(self._ports)
        return (await asyncio.get_running_loop().create_connection(Connection, "127.0.0.1", port, ssl=self._tls))[1]

    def _encode(self, method: str, path: str, tenant: int | None, body: Any, headers: str = "") -> bytes:
        if self._tokens:
            headers += f"Authorization: Bearer {self._tokens[tenant]}\r\n"
        return _request(method, path, tenant, body, headers)

    # Receivers and workers

    async def add_receiver(self, tenant: int, delay_s: float = RECEIVER_DELAY_S) -> int:
        """Start the tenant's callback host, and return its port."""
        server = await asyncio.get_running_loop().create_server(lambda: _Receiver(self, delay_s), "127.0.0.1", 0, backlog=4_096)
        self._receivers[tenant] = server
        port = int(server.sockets[0].getsockname()[1])
        self._urls[tenant] = f"http://127.0.0.1:{port}/due"
        return port

    async def add_https_receivers(self, tenants: Sequence[int], hosts: HttpsHosts, idle_s: float | None = None) -> None:
        """Give each tenant a callback host with its own name. With `idle_s`, the hosts close connections that are idle for that long."""
        self._servers.callback((await hosts.serve_names()).close)
        server = self._receivers[tenants[0]] = await asyncio.get_running_loop().create_server(
            lambda: _Receiver(self, RECEIVER_DELAY_S, idle_s), "127.0.0.1", 0, backlog=4_096, ssl=hosts.tls
        )
        self._urls |= {tenant: f"https://t{tenant}.{DOMAIN}:{server.sockets[0].getsockname()[1]}/due" for tenant in tenants}

    async def add_gunicorn(self, tenants: Sequence[int], hosts: HttpsHosts, scheme: str) -> None:
        """Give each tenant its own name for one synchronous Gunicorn."""
        self._servers.callback((await hosts.serve_names()).close)
        port = await self._servers.enter_async_context(running_gunicorn(self.note_start, hosts.certificate if scheme == "https" else None))
        self._urls |= {tenant: f"{scheme}://t{tenant}.{DOMAIN}:{port}/due" for tenant in tenants}

    def add_worker(self, tenant: int, queue: str = "q", *, after_s: float = 0) -> None:
        self._workers.append(asyncio.create_task(self._work(tenant, queue, after_s)))

    async def _work(self, tenant: int, queue: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        jobs: list[Claimed] = []
        wait_s = self._rng.randint(1, 30)  # so that the workers do not renew their polls together
        while True:
            connection = await self._connect()
            try:
                with suppress(BenchmarkFailed):  # the connection was lost
                    while True:
                        completions = [{"token": job.lease_token, "outcome": "succeeded"} for job in jobs]
                        body = {"max": 100, "wait_s": wait_s, "completions": completions}
                        status, response = await connection.call(self._encode("POST", f"/v1/queues/{queue}:claim", tenant, body))
                        if status != 200:
                            self.rejected[f"claim {status}"] += 1
                            await asyncio.sleep(1)
                            continue
                        jobs, wait_s = decode_claims(response), 30
                        for job in jobs:
                            self.note_start(job.payload.number, job.payload.kind, job.fire_at)
            finally:
                connection.close()

    async def close(self) -> None:
        for worker in self._workers:
            worker.cancel()
        await asyncio.gather(*self._workers, return_exceptions=True)
        for _, connection in self._idle:
            connection.close()
        for receiver in self._receivers.values():
            receiver.close()
        await self._servers.aclose()


class _Receiver(asyncio.Protocol):
    """One connection to a callback host, which responds to each request after `delay_s`."""

    def __init__(self, load: TenantLoad, delay_s: float, idle_s: float | None = None) -> None:
        self._load, self._delay_s, self._data = load, delay_s, b""
        self._idle_s = idle_s
        self._idle_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._load.connection_count += 1
        self._begin_idling()

    def _begin_idling(self) -> None:
        if self._idle_s is not None:
            self._idle_timer = asyncio.get_running_loop().call_later(self._idle_s, self._transport.close)

    def data_received(self, data: bytes) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._data += data
        if self._data.endswith(b"}") and (found := _CALLBACK.search(self._data)):
            self._data = b""
            self._load.note_start(int(found[3]), found[4].decode(), found[2].decode(), int(found[1]))
            asyncio.get_running_loop().call_later(self._delay_s, self._respond)

    def _respond(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(b"HTTP/1.1 204 No Content\r\n\r\n")
            self._begin_idling()


@asynccontextmanager
async def open_load(
    cluster: ClusterProcesses, tenant_count: int, *, nodes: Sequence[str] = (), credentials: Credentials | None = None
) -> AsyncIterator[TenantLoad]:
    """Create the tenants, which are numbered from 0, and yield a load without workers or receivers. It connects to `nodes`, or to all."""
    allow_open_files()
    load = TenantLoad((cluster.http_ports[name] for name in nodes or cluster.http_ports), credentials)
    try:
        await for_each(range(tenant_count), load.add_tenant)
        yield load
    finally:
        await load.close()


async def for_each(items: Iterable[T], action: Callable[[T], Awaitable[object]], concurrency: int = 32) -> None:
    remaining = iter(items)

    async def take_turns() -> None:
        for item in remaining:
            await action(item)

    await asyncio.gather(*(take_turns() for _ in range(concurrency)))


def _request(method: str, path: str, tenant: int | None, body: Any, headers: str = "") -> bytes:
    data = b"" if body is None else json.dumps(body, separators=(",", ":")).encode()
    headers += "" if tenant is None else f"Wheelsched-Tenant: t{tenant}\r\n"
    head = f"{method} {path} HTTP/1.1\r\nHost: node\r\nContent-Type: application/json\r\n{headers}Content-Length: {len(data)}\r\n\r\n"
    return head.encode() + data
