"""A replicated baseline: a table on PostgreSQL with two standbys, of which one must confirm each commit, as in a Raft majority.

A job is a row with a unique key. One dispatcher polls every 40 ms, or every second once it has been idle for five. With one statement it
claims the due rows and records the finished ones, and it makes the HTTP calls with aiohttp. Running this module starts the dispatcher.
There is no HTTP API, and there are no tenants, signatures, retries, events or automatic failover, so this is a lower bound on the cost.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any, Final

import aiohttp
import asyncpg

from benchmarks.baselines.postgres import START_S_MAX, Postgres, postgres
from benchmarks.harness.client import instant_ms, run_loop
from benchmarks.harness.common import ROOT, BenchmarkFailed
from benchmarks.harness.tenant_load import TenantLoad
from wheelsched.runtime.system_calls import allow_open_files

POLL_S: Final = 0.04
IDLE_POLL_S: Final = 1.0
IDLE_AFTER_S: Final = 5.0
CLAIM_ROWS_MAX: Final = 500
CONNECTIONS_MAX: Final = 32
_URL_VARIABLE: Final = "BENCH_POSTGRES_URL"
_TABLE: Final = """
CREATE TABLE calls (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, tenant int NOT NULL, key text NOT NULL, run_at timestamptz NOT NULL,
  fire_at text NOT NULL, url text NOT NULL, payload text NOT NULL, state smallint NOT NULL DEFAULT 0, attempt int NOT NULL DEFAULT 0,
  lease_until timestamptz, finished_at timestamptz
);
CREATE UNIQUE INDEX calls_keyed ON calls (tenant, key);
CREATE INDEX calls_waiting ON calls (run_at) WHERE state = 0;
CREATE INDEX calls_leased ON calls (lease_until) WHERE state = 1;
"""
_CREATE: Final = """
INSERT INTO calls (tenant, key, run_at, fire_at, url, payload) VALUES ($1, $2, to_timestamp($3), $4, $5, $6) ON CONFLICT DO NOTHING
"""
_WORK: Final = f"""
WITH ended AS (UPDATE calls SET state = 2, finished_at = now(), lease_until = NULL WHERE id = ANY ($1::bigint[]))
UPDATE calls SET state = 1, attempt = attempt + 1, lease_until = now() + interval '45 s' WHERE id = ANY (ARRAY(
  SELECT id FROM calls WHERE state = 0 AND run_at <= now() ORDER BY run_at LIMIT {CLAIM_ROWS_MAX} FOR UPDATE SKIP LOCKED
)) RETURNING id, attempt, fire_at, url, payload
"""


@contextmanager
def replicated_postgres() -> Iterator[tuple[str, list[int]]]:
    """Run the three servers and the dispatcher. Yield the primary's URL, and the ids of the four processes."""
    with ExitStack() as stack:
        primary = stack.enter_context(postgres())
        assert primary is not None
        primary.sql(_TABLE)
        standbys = [stack.enter_context(postgres(primary)) for _ in range(2)]
        primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
        primary.sql("SELECT pg_reload_conf()")
        _wait_for_rows(primary, "pg_stat_replication WHERE sync_state = 'quorum'", len(standbys))
        dispatcher = stack.enter_context(
            subprocess.Popen([sys.executable, "-m", __name__], cwd=ROOT, env=os.environ | {_URL_VARIABLE: primary.url})
        )
        stack.callback(dispatcher.kill)
        _wait_for_rows(primary, "pg_stat_activity WHERE application_name = 'dispatcher'", 1)
        yield primary.url, [dispatcher.pid, *(server.pid for server in (primary, *standbys) if server is not None)]


def _wait_for_rows(server: Postgres, source: str, count: int) -> None:
    give_up_s = time.monotonic() + START_S_MAX
    while int(server.sql(f"SELECT count(*) FROM {source}")) < count:
        if time.monotonic() > give_up_s:
            raise BenchmarkFailed(f"after {START_S_MAX:g} s, there are fewer than {count} rows in {source}")
        time.sleep(0.1)


class RowLoad(TenantLoad):
    """The same load generator, whose creates are rows. Every tenant needs a receiver."""

    def __init__(self, pool: asyncpg.Pool) -> None:
        super().__init__(())
        self._pool = pool

    async def try_create(self, tenant: int, job: dict[str, Any]) -> bool:
        run_at, payload = job["run_at"], json.dumps(job["payload"], separators=(",", ":"))
        await self._pool.execute(_CREATE, tenant, job["idempotency_key"], instant_ms(run_at) / 1000, run_at, self._urls[tenant], payload)
        return True


@asynccontextmanager
async def open_row_load(url: str) -> AsyncIterator[RowLoad]:
    # By default the pool resets a connection after each use, which would cost the server a second statement for each job.
    async with asyncpg.create_pool(url, min_size=1, max_size=CONNECTIONS_MAX, reset=lambda _: asyncio.sleep(0)) as pool:
        load = RowLoad(pool)
        try:
            yield load
        finally:
            await load.close()


async def dispatch(url: str) -> None:
    # The table is new, so the planner takes it for tiny and would scan it.
    connection = await asyncpg.connect(url, server_settings={"application_name": "dispatcher", "enable_seqscan": "off"})
    ended: list[int] = []
    idle_from_s = 0.0
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session, asyncio.TaskGroup() as calls:

        async def call(row: asyncpg.Record) -> None:
            headers = {"Wheelsched-Attempt": str(row["attempt"]), "Wheelsched-Fire-At": row["fire_at"]}
            with suppress(aiohttp.ClientError):  # the receivers close before the dispatcher ends
                async with session.post(row["url"], data=row["payload"].encode(), headers=headers):
                    ended.append(row["id"])

        while True:
            reported, ended = ended, []
            rows = await connection.fetch(_WORK, reported)
            for row in rows:
                calls.create_task(call(row))
            if rows:
                idle_from_s = time.monotonic() + IDLE_AFTER_S
            if len(rows) < CLAIM_ROWS_MAX:
                await asyncio.sleep(IDLE_POLL_S if time.monotonic() > idle_from_s else POLL_S)


if __name__ == "__main__":
    allow_open_files()  # it keeps several connections to each of hundreds of hosts
    run_loop(dispatch(os.environ[_URL_VARIABLE]))
