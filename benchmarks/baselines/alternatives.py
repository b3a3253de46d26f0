"""Two job queues behind the same two calls: ours, and a PostgreSQL table. Each is called over TCP, and fsyncs first.

The table does less: it has no fencing, retries or events, and does not compare a key with its body.
Its workers sleep until the next job that they know of is due, `POLL_S` at most.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from functools import lru_cache, partial
from itertools import cycle
from pathlib import Path
from secrets import token_hex
from typing import Any, Final, NamedTuple, Protocol

import asyncpg

from benchmarks.baselines.postgres import postgres
from benchmarks.harness.client import PAYLOAD_BYTES, Connection, a_job, connections, decode_claims, instant_ms, now_ms, post
from benchmarks.harness.common import ROOT, BenchmarkFailed, process_cpu_s
from benchmarks.harness.served import served_cluster
from wheelsched.core.placed_keys import PLACE_HEADER, new_keys

POLL_S: Final = 0.02
PAYLOAD: Final = "x" * PAYLOAD_BYTES
_PLACE: Final = re.compile(rb"%b: (\w+)" % PLACE_HEADER.encode())


class Caller(Protocol):
    """One connection."""

    async def create(self, queue: str, count: int, at_ms: int, has_keys: bool) -> None: ...

    async def work(self, queue: str, count: int) -> tuple[int, float]:
        """End the jobs taken last and take up to `count`: (how many, when the first was due). With none due it waits a while."""
        ...


class Server(NamedTuple):
    pids: Sequence[int]
    connect: Callable[[], AbstractAsyncContextManager[Caller]]

    def cpu_s(self) -> float:
        """Return the CPU time so far of the server's processes and their children."""
        total = sum(map(process_cpu_s, self.pids))
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # the process has ended
                if int((folder / "stat").read_text().rpartition(")")[2].split()[1]) in self.pids:
                    total += process_cpu_s(int(folder.name))
        return total

    def rss_bytes(self) -> int:
        return sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self.pids) * os.sysconf("SC_PAGE_SIZE")


async def _wait_for(due_ms: float | None) -> tuple[int, float]:
    await asyncio.sleep(POLL_S if due_ms is None else min(max((due_ms - now_ms()) / 1_000, 0.001), POLL_S))
    return 0, 0.0


# --- wheelsched -----------------------------------------------------------------------------------------------------------------


class NodeCaller:
    """Makes its idempotency keys as the SDK does, from the place that the node named last, unless `own_keys` is set."""

    def __init__(self, line: Connection, *, own_keys: bool) -> None:
        self._line, self._ends = line, ""
        self._own_keys, self._place = own_keys, ""

    async def create(self, queue: str, count: int, at_ms: int, has_keys: bool) -> None:
        job = _job(queue, at_ms)
        keys = [key.encode() for key in self._new_keys(count)] if has_keys else []
        if count == 1:
            request = post("/v1/jobs", job, has_key=False)
            request = request.replace(b"\r\n", b"\r\nIdempotency-Key: %b\r\n" % keys[0], 1) if keys else request
        else:
            jobs = [b'%b,"idempotency_key":"%b"}' % (job[:-1], key) for key in keys] or [job] * count
            request = post("/v1/jobs:batch", b'{"jobs":[%b]}' % b",".join(jobs))
        # An overloaded node rejects single items, which is safe to retry only if they have keys.
        while (answer := await self._line.ask(request)).count(b'{"status":20') != count > 1:
            if not has_keys or (b'{"status":503' not in answer and b'{"status":429' not in answer):
                raise BenchmarkFailed(f"a job was rejected: {answer[:500]!r}")
            await asyncio.sleep(POLL_S)
        if named := _PLACE.search(self._line.head):
            self._place = named[1].decode()

    def _new_keys(self, count: int) -> list[str]:
        return [token_hex(18) for _ in range(count)] if self._own_keys else new_keys(self._place, count)

    async def work(self, queue: str, count: int) -> tuple[int, float]:
        body = f'{{"max":{count},"wait_s":0.2,"completions":[{self._ends}]}}'
        jobs = decode_claims(await self._line.ask(post(f"/v1/queues/{queue}:claim", body.encode())))
        self._ends = ",".join([f'{{"token":"{job.lease_token}","outcome":"succeeded"}}' for job in jobs])
        return len(jobs), instant_ms(jobs[0].fire_at) if jobs else 0.0


@lru_cache(maxsize=1)
def _job(queue: str, at_ms: int) -> bytes:
    return a_job(queue, 0, run_at_ms=at_ms)


@contextmanager
def node(size: int = 1, tree: Path = ROOT, *, own_keys: bool = False) -> Iterator[Server]:
    """Run `size` nodes from the source tree `tree`. Connections go to the nodes in turn."""

    @asynccontextmanager
    async def connect() -> AsyncIterator[Caller]:
        async with connections(next(ports), 1) as (line,):
            yield NodeCaller(line, own_keys=own_keys)

    with served_cluster(size, tree) as cluster:
        ports = cycle(cluster.http_ports.values())
        yield Server([each.pid for each in cluster.nodes.values()], connect)


# --- a PostgreSQL table ---------------------------------------------------------------------------------------------------------

_INSERT: Final = "INSERT INTO jobs (queue, run_at, payload) SELECT $1, to_timestamp($2), unnest($3::text[])"
_INSERT_ONCE: Final = """
INSERT INTO jobs (queue, run_at, payload, key) SELECT $1, to_timestamp($2), payload, $4::text || number
FROM unnest($3::text[]) WITH ORDINALITY AS given (payload, number) ON CONFLICT DO NOTHING
"""
_NEXT: Final = "SELECT date_part('epoch', min(run_at)) * 1000 FROM jobs WHERE queue = $1 AND state = 0"
# Counting what has ended makes that come first; the other way round, two workers lock each other.
_WORK: Final = """
WITH ended AS (UPDATE jobs SET state = 2, finished_at = now(), lease_until = NULL WHERE id = ANY ($3::bigint[]) RETURNING 1)
UPDATE jobs SET state = 1, attempt = attempt + 1, lease_until = now() + interval '45 s' WHERE id = ANY (ARRAY(
  SELECT id FROM jobs WHERE queue = $1 AND state = 0 AND run_at <= now() AND (SELECT count(*) FROM ended) >= 0
  ORDER BY run_at LIMIT $2 FOR UPDATE SKIP LOCKED
)) RETURNING id, date_part('epoch', run_at) * 1000, payload
"""


class TableCaller:
    def __init__(self, connection: Any) -> None:
        self._connection, self._taken = connection, []

    async def create(self, queue: str, count: int, at_ms: int, has_keys: bool) -> None:
        statement, *key = (_INSERT_ONCE, token_hex(16)) if has_keys else (_INSERT,)
        await self._connection.execute(statement, queue, at_ms / 1_000, [PAYLOAD] * count, *key)

    async def work(self, queue: str, count: int) -> tuple[int, float]:
        rows = self._taken = await self._connection.fetch(_WORK, queue, count, [row[0] for row in self._taken])
        return (len(rows), rows[0][1]) if rows else await _wait_for(await self._connection.fetchval(_NEXT, queue))


@contextmanager
def table() -> Iterator[Server | None]:
    @asynccontextmanager
    async def connect(port: int, password: str) -> AsyncIterator[Caller]:
        # A table this young has no statistics: the plans are those that it would get with them.
        plans = {"enable_seqscan": "off", "enable_bitmapscan": "off", "plan_cache_mode": "force_generic_plan", "jit": "off"}
        connection = await asyncpg.connect(f"postgres://bench:{password}@127.0.0.1:{port}/postgres", server_settings=plans)
        try:
            yield TableCaller(connection)
        finally:
            await connection.close()

    with postgres() as server:
        yield server and Server([server.pid], partial(connect, server.port, server.password))
