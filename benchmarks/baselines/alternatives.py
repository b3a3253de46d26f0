"""Three job queues behind two calls: ours, and the two that a team would write by hand. Each is called over TCP, and fsyncs first.

The hand-made ones do less: no fencing, retries or events, a key is not compared with its body, and Redis keeps no finished job.
Their workers sleep until the next job that they know of is due, `POLL_S` at most.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from functools import lru_cache, partial
from secrets import token_hex
from typing import Any, Final, NamedTuple, Protocol

import asyncpg
import hiredis

from benchmarks.baselines.postgres import postgres
from benchmarks.harness.client import PAYLOAD_BYTES, Connection, a_job, batch_request, connections, decode_claims, instant_ms, now_ms, post
from benchmarks.harness.common import BenchmarkFailed, end_group, running_node, temporary_directory
from tests.harness.links import free_ports

POLL_S: Final = 0.02
PAYLOAD: Final = "x" * PAYLOAD_BYTES


class Caller(Protocol):
    """One connection."""

    async def create(self, queue: str, count: int, at_ms: int, has_keys: bool) -> None: ...

    async def work(self, queue: str, count: int) -> tuple[int, float]:
        """End the jobs taken last and take up to `count`: (how many, when the first was due). With none due it waits a while."""
        ...


class Server(NamedTuple):
    pid: int
    connect: Callable[[], AbstractAsyncContextManager[Caller]]


async def _wait_for(due_ms: float | None) -> tuple[int, float]:
    await asyncio.sleep(POLL_S if due_ms is None else min(max((due_ms - now_ms()) / 1_000, 0.001), POLL_S))
    return 0, 0.0


# --- wheelsched -----------------------------------------------------------------------------------------------------------------


class NodeCaller:
    def __init__(self, line: Connection) -> None:
        self._line, self._ends = line, ""

    async def create(self, queue: str, count: int, at_ms: int, has_keys: bool) -> None:
        answer = await self._line.ask(_creating(queue, count, at_ms, has_keys))
        if count > 1 and answer.count(b'{"status":201,') != count:
            raise BenchmarkFailed(f"a job was refused: {answer[:500]!r}")

    async def work(self, queue: str, count: int) -> tuple[int, float]:
        body = f'{{"max":{count},"wait_s":0.2,"completions":[{self._ends}]}}'
        jobs = decode_claims(await self._line.ask(post(f"/v1/queues/{queue}:claim", body.encode())))
        self._ends = ",".join([f'{{"token":"{job.lease_token}","outcome":"succeeded"}}' for job in jobs])
        return len(jobs), instant_ms(jobs[0].fire_at) if jobs else 0.0


@lru_cache(maxsize=1)
def _creating(queue: str, count: int, at_ms: int, has_keys: bool) -> bytes:
    job = a_job(queue, 0, run_at_ms=at_ms)
    if count == 1:
        return post("/v1/jobs", job, has_key=has_keys)
    return batch_request([job] * count) if has_keys else post("/v1/jobs:batch", b'{"jobs":[%b]}' % b",".join([job] * count))


@contextmanager
def node() -> Iterator[Server]:
    @asynccontextmanager
    async def connect(port: int) -> AsyncIterator[Caller]:
        async with connections(port, 1) as (line,):
            yield NodeCaller(line)

    with running_node() as started:
        yield Server(started.pid, partial(connect, started.port))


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
        yield server and Server(server.pid, partial(connect, server.port, server.password))


# --- a Redis sorted set ---------------------------------------------------------------------------------------------------------

_ADD: Final = """
local last = redis.call('INCRBY', 'ids', #ARGV)
for i = 3, #ARGV do
  if ARGV[2] == '' or redis.call('HSETNX', 'keys', ARGV[2] .. i, last - i) == 1 then
    redis.call('HSET', 'jobs', last - i, ARGV[i]); redis.call('ZADD', KEYS[1], ARGV[1], last - i)
  end
end
"""
_TAKE: Final = """
if #ARGV > 2 then redis.call('ZREM', 'leased', unpack(ARGV, 3)); redis.call('HDEL', 'jobs', unpack(ARGV, 3)) end
local first = redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')[2] or false
local ids = redis.call('ZRANGEBYSCORE', KEYS[1], 0, ARGV[1], 'LIMIT', 0, ARGV[2])
if #ids == 0 then return {first, ids, ids} end
redis.call('ZREM', KEYS[1], unpack(ids))
for _, id in ipairs(ids) do redis.call('ZADD', 'leased', ARGV[1] + 45000, id) end
return {first, ids, redis.call('HMGET', 'jobs', unpack(ids))}
"""


class SetCaller:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer, self._parser, self._taken = reader, writer, hiredis.Reader(), []

    async def create(self, queue: str, count: int, at_ms: int, has_keys: bool) -> None:
        await self._run(_ADD, queue, at_ms, token_hex(16) if has_keys else "", *[PAYLOAD] * count)

    async def work(self, queue: str, count: int) -> tuple[int, float]:
        first, self._taken, _ = await self._run(_TAKE, queue, int(now_ms()), count, *self._taken)
        return (len(self._taken), float(first)) if self._taken else await _wait_for(first and float(first))

    async def _run(self, script: str, *arguments: Any) -> Any:
        self._writer.write(hiredis.pack_command(("EVAL", script, 1, *arguments)))
        while (answer := self._parser.gets()) is False and not self._reader.at_eof():
            self._parser.feed(await self._reader.read(1 << 20))
        if answer is False or isinstance(answer, Exception):
            raise BenchmarkFailed(f"Redis: {answer or 'gone'}")
        return answer


@contextmanager
def sorted_set() -> Iterator[Server | None]:
    @asynccontextmanager
    async def connect() -> AsyncIterator[Caller]:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(hiredis.pack_command(("AUTH", password)))
            await reader.readline()
            yield SetCaller(reader, writer)
        finally:
            writer.close()

    if shutil.which("redis-server") is None:
        yield None
        return
    with temporary_directory() as folder:
        port, password = free_ports(1)[0], token_hex()
        (folder / "conf").write_text(f"bind 127.0.0.1\nport {port}\nrequirepass {password}\n")
        command = ["redis-server", "conf", "--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        process = subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, start_new_session=True)
        try:
            while process.poll() is None and subprocess.run(["redis-cli", "-p", str(port), "ping"], capture_output=True).returncode:
                time.sleep(0.02)
            yield Server(process.pid, connect)
        finally:
            end_group(process)
