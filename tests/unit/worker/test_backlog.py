"""A worker with many slots has several claims in flight during a backlog, and still keeps to its slots."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import Any

import pytest
import structlog

from tests.support.fake_server import FakeServer
from tests.unit.worker.test_worker import WAIT_S, app_of
from wheelsched.client import AsyncClient, NewJob
from wheelsched.core.errors import Unavailable
from wheelsched.worker import Job, RestartNeeded
from wheelsched.worker.running.claims import ClaimLoops

pytestmark = pytest.mark.blocking_allowed

SLOTS, JOBS = 350, 700


@pytest.fixture
def server() -> Iterator[FakeServer]:
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with FakeServer() as server:
        yield server
    structlog.configure(**before)


@pytest.mark.slow
@pytest.mark.parametrize("extra_claims_fail", [False, True])
async def test_overlapping_claims_fill_every_slot_and_no_more(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, extra_claims_fail: bool
) -> None:
    app, poll = app_of(server, slots=SLOTS, lease_s=600), ClaimLoops._poll
    asked: list[int] = []
    claim_counts, slots_in_use, started = set(), set(), []
    full = asyncio.Event()

    async def watched_poll(self: ClaimLoops, claimer: Any, *, slots: int, reports: bool, waits: bool) -> Any:
        asked.append(slots)
        claim_counts.add(len(asked))
        slots_in_use.add(app.statistics().running + sum(asked))
        try:
            if extra_claims_fail and not waits:
                raise Unavailable("busy")
            return await poll(self, claimer, slots=slots, reports=reports, waits=waits)
        finally:
            asked.remove(slots)

    @app.task("mail")
    async def handle(job: Job) -> None:
        started.append((job.job_id, structlog.contextvars.get_contextvars()["job_id"]))
        if len(started) == SLOTS:
            full.set()
        if len(started) == JOBS:
            app.stop()
        await full.wait()

    monkeypatch.setattr(ClaimLoops, "_poll", watched_poll)
    async with AsyncClient(server.url) as client:
        await client.jobs.create_many([NewJob("mail")] * JOBS)
    await asyncio.wait_for(app.serve(), WAIT_S)
    assert sorted(started) == [(job_id, job_id) for job_id in server.jobs]
    assert (max(slots_in_use), max(claim_counts) > 1, app.statistics().succeeded) == (SLOTS, True, JOBS)
    assert (app.statistics().claim_errors > 0) == extra_claims_fail


async def test_max_jobs_is_not_exceeded_by_overlapping_claims(server: FakeServer) -> None:
    app = app_of(server, slots=400, max_jobs=150)

    @app.task("mail")
    async def handle(job: Job) -> None:
        pass

    async with AsyncClient(server.url) as client:
        await client.jobs.create_many([NewJob("mail")] * 400)
    with pytest.raises(RestartNeeded):
        await asyncio.wait_for(app.serve(), WAIT_S)
    assert app.statistics().claimed == 150
