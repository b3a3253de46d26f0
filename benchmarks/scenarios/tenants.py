"""What sharing a cluster costs: `python -m benchmarks.scenarios.tenants WHAT [--scale 1] [--check]`.

isolation  A creates, leaves due, then drains 1,000,000 jobs over 150 connections: how late B's 100 precise jobs a second are
together   the same with B's queue in tenant A, where no turns protect it; a tenth of the jobs
weights    two tenants of weights 1 and 3 flood a node with creates: their shares
turns      what turns cost a tenant that is alone
cost       creates with tokens, limits and two tenants, and with TLS too, against none of it; medians of five in turns
callbacks  50,000 due at once, to 20 ports of a receiver that answers after 300 ms, beside B's precise jobs
hanging    A's callbacks go to one endpoint, 50 hosts and 1,000 names that hang: how late 10 a second of A and of B reach a fast one
shares     two tenants of weights 1 and 3 have more callbacks due than can be called: their shares
ways       jobs by own workers, by callbacks, and through three nodes with tokens and TLS: rate, CPU time, lateness
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import ssl
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, Final
from unittest.mock import patch

from standardwebhooks import Webhook

from benchmarks.harness import client
from benchmarks.harness.client import Claimed, Connection, Worked, a_job, batch_request, now_ms, post, pump, repeated
from benchmarks.harness.common import (
    BenchmarkFailed,
    Figure,
    percentile,
    process_cpu_s,
    report,
    running_node,
    stolen_s,
    temporary_directory,
)
from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import NodeProcess
from wheelsched.core.tokens import new_token
from wheelsched.runtime.system_calls import allow_open_files

BATCH: Final = 100
SECONDS_MAX: Final = 900.0
FLOOD_LINES: Final = 150
TURNS: Final = 20
PORTS: Final = 20  # one target gets a third of a node's places, many nearly their tenant's half
# For the executor, as its `sitecustomize`: a name server that is silent takes root to set up.
SILENT_NAMES: Final = """
import socket, time
def getaddrinfo(host, *others, real=socket.getaddrinfo, **options):
    if host.endswith(".invalid"):
        time.sleep(30)
        raise socket.gaierror(socket.EAI_AGAIN, "no answer")
    return real(host, *others, **options)
socket.getaddrinfo = getaddrinfo
"""
NEVER_REACHED: Final = {"creates_per_s": 10**6, "max_concurrency": 10**6, "max_pending": 10**9, "max_stored_bytes": 10**12}


@dataclass(slots=True)
class Service:
    """Nodes, and the header by which each tenant calls them; the operator's has no name."""

    nodes: list[Any]
    stack: AsyncExitStack
    tls: ssl.SSLContext | None
    headers: dict[str, str]

    async def lines(self, tenant: str, count: int) -> list[Connection]:
        """Connections to all nodes in turn."""
        lines = []
        for number in range(count):
            port = int(self.nodes[number % len(self.nodes)].url.rpartition(":")[2])
            lines += await self.stack.enter_async_context(client.connections(port, 1, tls=self.tls, header=self.headers[tenant]))
        return lines

    async def call(self, tenant: str, method: str, path: str, body: object = None) -> Any:
        (line,) = await self.lines(tenant, 1)
        request = post(path, b"" if body is None else json.dumps(body).encode())
        return json.loads(await line.ask(method.encode() + request.removeprefix(b"POST")))

    def cpu_s(self) -> tuple[float, float]:
        """Of all nodes, and of their executors."""
        pids = [node.pid for node in self.nodes]
        executors = [int(child) for pid in pids for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
        return sum(map(process_cpu_s, pids)), sum(map(process_cpu_s, executors))


@asynccontextmanager
async def serving(size: int = 1, *, tokens: bool = False, tls: bool = False) -> AsyncIterator[Service]:
    """With tenants `a` and `b`; where they have tokens, they have limits too."""
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(temporary_directory())
        service, settings = Service([], stack, None, {"": ""}), {"logging.level": "warning"}
        if tokens:
            (folder / "token").write_text(token := new_token())
            settings |= {"auth.mode": "token", "auth.admin_token_file": str(folder / "token")}
            service.headers[""] = f"Authorization: Bearer {token}"
        if tls:
            authority = Authority(folder)
            service.tls, own = authority.client_context(), authority.issue("node", "IP:127.0.0.1", "DNS:n1", "DNS:n2", "DNS:n3")
            settings |= {f"{of}.tls.{name}": getattr(own, name) for of in ("http", "cluster") for name in ("cert_file", "key_file")}
            settings["cluster.tls.ca_file"] = authority.ca_file
        if size == 1:
            (folder / "sitecustomize.py").write_text(SILENT_NAMES)
            service.nodes.append(NodeProcess(folder / "data", settings=settings, environment={"PYTHONPATH": str(folder)}))
        else:
            service.nodes += ClusterProcesses(folder, size, settings=settings).nodes.values()
        for node in service.nodes:
            node.spawn()
            stack.callback(node.kill)
        for node in service.nodes:
            node.wait_ready()
        for line in await service.lines("", size):
            await line.ask(client.get("/readyz"))
        for name in "ab":
            await service.call("", "PUT", f"/v1/tenants/{name}", NEVER_REACHED if tokens else {})
            made = await service.call("", "POST", "/v1/tokens", {"name": name, "tenant": name, "scopes": ["admin"]})
            service.headers[name] = f"Authorization: Bearer {made['token']}" if tokens else f"Wheelsched-Tenant: {name}"
        yield service


@dataclass(slots=True)
class Receiver:
    """Answers callbacks after `delay_s`. It shares the machine, so signatures are checked afterwards."""

    delay_s: float
    host: str = "127.0.0.1"
    answer: bytes = b"HTTP/1.1 204 No Content\r\n\r\n"
    url: str = ""  # where it began to listen last
    calls: list[tuple[float, bytes, bytes]] = field(default_factory=list)  # when, head, body
    in_flight: int = 0
    in_flight_max: int = 0

    async def listen(self, service: Service) -> Receiver:
        server = await asyncio.get_running_loop().create_server(lambda: _Receiving(self), "127.0.0.1", 0, backlog=4_096)
        service.stack.callback(server.close)
        self.url = f"http://{self.host}:{server.sockets[0].getsockname()[1]}/"
        return self

    def aimed(self, job: bytes) -> bytes:
        return b'%b,"target":{"type":"http","url":"%b"}}' % (job[:-1], self.url.encode())

    async def take_lateness_ms(self, service: Service, count: int, tenant: str = "a") -> list[float]:
        """Of the calls so far. Fails unless they are so many, each of another job, signed, and a first attempt."""
        reference = Webhook((await service.call(tenant, "GET", f"/v1/signing-secrets?host={self.host}"))["secrets"][0]["secret"])
        calls, self.calls, late = self.calls, [], {}
        for at_ms, head, body in calls:
            headers = dict(line.split(": ", 1) for line in head.decode().splitlines()[1:])
            reference.verify(body, headers)
            if headers["Wheelsched-Attempt"] == "1":
                late[headers["webhook-id"]] = at_ms - client.instant_ms(headers["Wheelsched-Fire-At"])
        if not len(calls) == len(late) == count:
            raise BenchmarkFailed(f"{len(calls)} calls and {len(late)} first attempts of {count} jobs")
        return list(late.values())


class _Receiving(asyncio.Protocol):
    def __init__(self, receiver: Receiver) -> None:
        self._receiver, self._buffer = receiver, b""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head, _, body = self._buffer.partition(b"\r\n\r\n")
        if len(body) == client.PAYLOAD_BYTES:
            receiver, self._buffer = self._receiver, b""
            receiver.calls.append((now_ms(), head, body))
            receiver.in_flight += 1
            receiver.in_flight_max = max(receiver.in_flight_max, receiver.in_flight)
            asyncio.get_running_loop().call_later(receiver.delay_s, self._answer)

    def _answer(self) -> None:
        self._receiver.in_flight -= 1
        self._transport.write(self._receiver.answer)


async def wait_done(service: Service, tenant: str, queue: str) -> None:
    (line,) = await service.lines(tenant, 1)

    async def is_done() -> bool:
        depth = json.loads(await line.ask(client.get(f"/v1/queues/{queue}")))["depth"]
        return not any(any(depth[status].values()) for status in ("SCHEDULED", "QUEUED", "RUNNING", "RETRYING"))

    async with asyncio.timeout(SECONDS_MAX):
        await client.until(is_done, every_s=0.1)


async def precise_beside(
    service: Service, tenant: str, other: Awaitable[object], name: str, p99_ms_max: float | None = None, receiver: Receiver | None = None
) -> list[Figure]:
    """100 precise jobs a second for as long as something else goes on: how late a worker, or the receiver, has them."""
    late_ms: list[float] = []
    creator, *workers = lines = await service.lines(tenant, 13)

    def on_jobs(jobs: list[Claimed]) -> None:
        late_ms.extend(now_ms() - client.instant_ms(job.fire_at) for job in jobs)

    async with asyncio.TaskGroup() as tasks:
        working = [tasks.create_task(client.work(line, "precise", Worked(), jobs_max=10, wait_s=1, on_jobs=on_jobs)) for line in workers]
        going, from_ms, count = asyncio.ensure_future(other), now_ms() + 1_000, 0
        while not going.done():
            jobs = [a_job("precise", 0, run_at_ms=from_ms + random.random() * 500) for _ in range(50)]
            await creator.ask(batch_request(map(receiver.aimed, jobs) if receiver else jobs))
            from_ms, count = from_ms + 500, count + 50
            await asyncio.sleep((from_ms - 1_000 - now_ms()) / 1_000)
        going.result()
        await wait_done(service, tenant, "precise")
        for task, line in zip(working, workers, strict=True):
            task.cancel()
            line.close()
    if receiver:
        late_ms = await receiver.take_lateness_ms(service, count)
    figures = [Figure(f"{name}: lateness, p99", percentile(late_ms, 0.99), "ms", p99_ms_max, f"p50 {median(late_ms):.0f} ms of {count:,}")]
    if refused := sum(line.refused for line in lines):
        figures.append(Figure(f"{name}: its calls refused", refused, "calls", None if p99_ms_max is None else 0))
    return figures


async def create(lines: list[Connection], job: bytes, batches: int) -> None:
    await pump(lines, repeated([batch_request([job] * BATCH)], batches), seconds_max=SECONDS_MAX)


async def isolation(scale: float, tenant: str = "b", bound_ms: float | None = 500) -> list[Figure]:
    batches = round(10_000 * scale)
    async with serving() as service:
        figures = await precise_beside(service, tenant, asyncio.sleep(5), "B alone")
        creating = create(await service.lines("a", FLOOD_LINES), a_job("flood", 0, window_s=1), batches)
        figures += await precise_beside(service, tenant, creating, "B while A creates", bound_ms)
        figures += await precise_beside(service, tenant, asyncio.sleep(5), "B while A's are due", bound_ms and 1.5 * figures[0].value)
        draining = client.drain(await service.lines("a", FLOOD_LINES), "flood", batches * BATCH, seconds_max=SECONDS_MAX)
        return figures + await precise_beside(service, tenant, draining, "B while A drains", bound_ms)


async def together(scale: float) -> list[Figure]:
    return await isolation(scale / 10, "a", None)


async def weights(scale: float) -> list[Figure]:
    done, request = {"a": 0, "b": 0}, client.same_batch("flood", size=BATCH, delay_s=3_600)

    async def flood(tenant: str, line: Connection) -> None:
        while time.monotonic() < until_s:
            await line.ask(request)
            done[tenant] += from_s < time.monotonic() < until_s

    async with serving() as service:
        await service.call("", "PUT", "/v1/tenants/b", {"weight": 3})
        floods = [flood(tenant, line) for tenant in done for line in await service.lines(tenant, FLOOD_LINES // 2)]
        from_s = time.monotonic() + 2
        until_s = from_s + 10 * scale
        await asyncio.gather(*floods)
    share = done["a"] / sum(done.values())
    return [Figure("share of weight 1, off a quarter by", abs(share * 4 - 1) * 100, "%", 5, f"{done['a']:,} : {done['b']:,} batches")]


async def side_by_side(callers: list[tuple[Service, list[Connection]]], request: bytes, count: int) -> list[tuple[float, float]]:
    """Of each: calls a second, us of CPU a call. They take many turns, for the machine's speed changes from second to second;
    in any order, for each feels the compaction of the one before."""
    took_s, before_s = [0.0] * len(callers), [service.cpu_s()[0] for service, _ in callers]
    for _ in range(TURNS):
        for place, (_, lines) in random.sample([*enumerate(callers)], len(callers)):
            took_s[place] += (await pump(lines, repeated([request], count // TURNS), seconds_max=SECONDS_MAX)).seconds
    used_s = [service.cpu_s()[0] - before for (service, _), before in zip(callers, before_s, strict=True)]
    return [(count / took, used / count * 1e6) for took, used in zip(took_s, used_s, strict=True)]


async def turns(scale: float) -> list[Figure]:
    """No setting switches them off: the other node is started with room for everything."""
    request = client.same_batch("flood", size=BATCH, delay_s=3_600)
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(temporary_directory())
        (folder / "sitecustomize.py").write_text(
            "from wheelsched.api.context.fair_queue import FairRequestQueue; FairRequestQueue._has_capacity = lambda *_: True"
        )
        services = []
        for variables in ({}, {"PYTHONPATH": str(folder)}):
            with patch.dict(os.environ, variables):
                services.append(Service([stack.enter_context(running_node())], stack, None, {"a": ""}))
        callers = [(service, await service.lines("a", 32)) for service in services]
        runs = [await side_by_side(callers, request, round(3_200 * scale)) for _ in range(5)]
    lost = [100 * (1 - rate / free_rate) for (rate, _), (free_rate, _) in runs]
    return [Figure("rate lost to turns", median(lost), "%", 5, f"rounds: {min(lost):.1f} to {max(lost):.1f}")]


async def cost(scale: float) -> list[Figure]:
    job, figures = a_job("q", 0, delay_s=3_600), []
    for name, request, calls, width in (("single", post("/v1/jobs", job), 20_000, 64), ("batch", batch_request([job] * BATCH), 800, 8)):
        rounds = [await cost_round(request, round(calls * scale), width) for _ in range(5)]
        lost = [100 * (1 - on_rate / off_rate) for (off_rate, _), (on_rate, _), _ in rounds]
        tls_us = [secure_us - on_us for _, (_, on_us), (_, secure_us) in rounds]
        figures.append(
            Figure(f"{name}: rate lost to tokens and limits", median(lost), "%", 5, f"rounds: {min(lost):.1f} to {max(lost):.1f}")
        )
        figures.append(Figure(f"{name}: CPU for TLS", median(tls_us), "us/call", 50 if name == "single" else None))
    return figures


async def cost_round(request: bytes, count: int, width: int) -> list[tuple[float, float]]:
    """With nodes of its own: two processes of the same code differ by some per cent for as long as they live."""
    async with serving() as off, serving(tokens=True) as on, serving(tokens=True, tls=True) as secure:
        callers = [
            (service, [line for tenant in tenants for line in await service.lines(tenant, width // 2)])
            for service, tenants in ((off, ("", "")), (on, "ab"), (secure, "ab"))
        ]
        return await side_by_side(callers, request, count)


async def callbacks(scale: float) -> list[Figure]:
    batches = round(500 * scale)
    count = batches * BATCH
    async with serving() as service:
        receiver = Receiver(0.3)
        jobs = [(await receiver.listen(service)).aimed(a_job("calls", 0)) for _ in range(PORTS)] * (BATCH // PORTS)
        await service.call("a", "POST", "/v1/queues/calls:pause")
        await pump(await service.lines("a", 4), repeated([batch_request(jobs)], batches), seconds_max=SECONDS_MAX)
        figures = await precise_beside(service, "b", asyncio.sleep(3), "B alone")  # the executor starts meanwhile
        before_s = service.cpu_s()
        await service.call("a", "POST", "/v1/queues/calls:resume")
        figures += await precise_beside(service, "b", wait_done(service, "a", "calls"), "B meanwhile", 200)
        took_s = (receiver.calls[-1][0] - receiver.calls[0][0]) / 1_000
        note = f"{count / took_s:,.0f}/s, at most {receiver.in_flight_max:,} in flight"
        figures.append(Figure(f"{count:,} callbacks", took_s, "s", count / 2_000, note))
        for name, before, after in zip(("node, B's jobs included", "executor"), before_s, service.cpu_s(), strict=True):
            figures.append(Figure(f"CPU of the {name}", (after - before) / count * 1e6, "us/call"))
        await receiver.take_lateness_ms(service, count)
        # To have 1,800 at a receiver that takes 300 ms, 6,000 would have to begin each second.
        receiver.delay_s = 3
        await pump(await service.lines("a", 4), repeated([batch_request(jobs)], 30), seconds_max=SECONDS_MAX)
        await wait_done(service, "a", "calls")
        await receiver.take_lateness_ms(service, 30 * BATCH)
    most = receiver.in_flight_max
    return [*figures, Figure("answers after 3 s: in flight, short of 1,800 by", max(1_800 - most, 0), "calls", 0, f"{most:,} at once")]


async def hanging(scale: float) -> list[Figure]:
    """Each lot falls due at once, and stays. At full scale each is watched for longer than its calls take to time out."""
    count, job = round(400 * scale), a_job("hung", 0)

    async def fast_ones(tenant: str, name: str, bound_ms: float) -> Figure:
        from_ms, stolen_before_s = now_ms() + 500, stolen_s()
        jobs = [a_job("fast", 0, run_at_ms=from_ms + 100 * (number + random.random())) for number in range(count)]
        await (await service.lines(tenant, 1))[0].ask(batch_request(map(fast[tenant].aimed, jobs)))
        await asyncio.sleep(count / 10)  # asking whether they are done is a load of its own
        await wait_done(service, tenant, "fast")
        late_ms = await fast[tenant].take_lateness_ms(service, count, tenant)
        note = f"p50 {median(late_ms):.0f} ms; the host took {stolen_s() - stolen_before_s:.1f} s"
        return Figure(f"{tenant.upper()} {name}: lateness, p99", percentile(late_ms, 0.99), "ms", bound_ms, note)

    async with serving() as service:
        # By name, and on a new connection each time: else nothing would be looked up.
        closes = b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n"
        fast = {tenant: await Receiver(0, "localhost", closes).listen(service) for tenant in "ab"}
        for tenant, receiver in fast.items():  # the executor starts
            await create(await service.lines(tenant, 1), receiver.aimed(a_job("fast", 0)), 1)
            await wait_done(service, tenant, "fast")
            receiver.calls.clear()
        figures, silent = [await fast_ones("b", "alone", 1_000)], Receiver(SECONDS_MAX)
        ports = [(await silent.listen(service)).aimed(job) for _ in range(51)]
        names = [Receiver(0, url=f"http://host-{number}.invalid/").aimed(job) for number in range(1_000)]
        for name, jobs, total in (("one endpoint", ports[:1], 100_000), ("50 hosts", ports[1:], 500_000), ("1,000 names", names, 100_000)):
            await service.call("a", "POST", "/v1/queues/hung:pause")
            batches = repeated([batch_request(jobs * (1_000 // len(jobs)))], round(total * scale / 1_000))
            await pump(await service.lines("a", 2), batches, seconds_max=SECONDS_MAX)
            await service.call("a", "POST", "/v1/queues/hung:resume")
            bound_ms = min(1.5 * figures[0].value, 1_000)
            figures += await asyncio.gather(fast_ones("a", f"beside {name}", 1_000), fast_ones("b", f"beside {name}", bound_ms))
        return [*figures, Figure("calls that hung at a receiver", len(silent.calls), "calls")]


async def shares(scale: float) -> list[Figure]:
    batches = round(1_000 * scale) + 200
    async with serving() as service:
        await service.call("", "PUT", "/v1/tenants/b", {"weight": 3})
        receivers = {tenant: await Receiver(0).listen(service) for tenant in "ab"}
        for tenant, receiver in receivers.items():
            await service.call(tenant, "POST", "/v1/queues/calls:pause")
            await create(await service.lines(tenant, 4), receiver.aimed(a_job("calls", 0)), batches)
        for tenant in receivers:
            await service.call(tenant, "POST", "/v1/queues/calls:resume")
        await asyncio.sleep(2)  # windows open
        for receiver in receivers.values():
            receiver.calls.clear()
        await asyncio.sleep(10 * scale)
        light, heavy = (len(receiver.calls) for receiver in receivers.values())
    return [
        Figure("share of weight 1, off a quarter by", abs(4 * light / (light + heavy) - 1) * 100, "%", 5, f"{light:,} : {heavy:,} calls")
    ]


async def ways(scale: float) -> list[Figure]:
    batches, figures = round(500 * scale), []
    count, job = batches * BATCH, a_job("load", 0)
    for name, size in (("own workers", 1), ("callbacks", 1), ("three nodes, tokens, TLS", 3)):
        async with serving(size, tokens=size > 1, tls=size > 1) as service:
            receiver = await Receiver(0).listen(service) if name == "callbacks" else None
            lines, began_s, before_s = await service.lines("a", 6), time.monotonic(), sum(service.cpu_s())
            await create(lines, receiver.aimed(job) if receiver else job, batches)
            await (wait_done(service, "a", "load") if receiver else client.drain(lines, "load", count, seconds_max=SECONDS_MAX))
            figures.append(Figure(f"{name}: created and done", count / (time.monotonic() - began_s), "jobs/s"))
            figures.append(Figure(f"{name}: CPU of nodes and executors", (sum(service.cpu_s()) - before_s) / count * 1e6, "us/job"))
            if receiver:
                await receiver.take_lateness_ms(service, count)
            figures += await precise_beside(service, "a", asyncio.sleep(10 * scale), f"{name}, 100/s", receiver=receiver)
    return figures


def main() -> int:
    loads: dict[str, Callable[[float], Any]] = {
        load.__name__: load for load in (isolation, together, weights, turns, cost, callbacks, hanging, shares, ways)
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=loads)
    parser.add_argument("--scale", type=float, default=1.0, help="times as many jobs or seconds")
    parser.add_argument("--check", action="store_true", help="exit code 1 where a bound is broken")
    arguments = parser.parse_args()
    allow_open_files()
    figures = client.run_loop(loads[arguments.what](arguments.scale))
    return report(f"tenants: {arguments.what}, scale {arguments.scale:g}", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
