"""Cases from the field about listings and retention (tests/cases.md)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from tests.harness.checks import all_rows, check_rows
from tests.harness.node import DirectNode, open_test_node
from wheelsched.core.ids import keyed_call_id
from wheelsched.model.commands import PutIdempotentBulkResponse
from wheelsched.model.states import Status
from wheelsched.services.result_types import JobFilter


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 7, 100])
async def test_jobs_of_one_instant_are_each_on_exactly_one_page(limit: int) -> None:
    """A thousand of one commit, while others are made, cancelled and claimed between the pages."""
    async with open_test_node() as node:
        run_at_ms = node.now_ms + 3_600_000
        replies = await node.create_many([{"run_at_ms": run_at_ms}] * (1_000 if limit > 1 else 100))
        ids = [reply.state.job_id for reply in replies if reply.state]
        doomed = set(ids[::10])
        seen: list[bytes] = []
        cursor: bytes | None = None
        while True:
            page = await node.node.jobs.page(JobFilter(node.tenant, "default"), cursor=cursor, limit=limit)
            seen += [record.state.job_id for record in page.jobs]
            if (cursor := page.cursor) is None:
                break
            await node.create(run_at_ms=run_at_ms + len(seen) % 3 - 1)
            if doomed:
                await node.cancel(doomed.pop())
        kept = set(ids) - set(ids[::10])
        counts = {job_id: seen.count(job_id) for job_id in kept}
        assert set(counts.values()) == {1}
        assert all(seen.count(job_id) <= 2 for job_id in ids), "a job cancelled meanwhile may be listed anew where it went"


async def in_every_final_state(node: DirectNode) -> dict[str, bytes]:
    """One job in each, none with a key."""
    jobs = {"CANCELLED": await node.create(delay_s=300 * 86_400)}
    await node.cancel(jobs["CANCELLED"])
    jobs["SKIPPED"] = await node.create(start_deadline_s=1)
    await node.advance(s=2)
    for status, outcome in (("SUCCEEDED", "succeeded"), ("DEAD", "fatal_failure")):
        jobs[status] = await node.create(max_attempts=3)
        (claimed,) = await node.claim()
        await node.complete(claimed, "retryable_failure", retry_after_s=0)
        await node.advance(ms=1)
        (claimed,) = await node.claim()
        await node.complete(claimed, outcome)
    assert {status: await node.status(job) for status, job in jobs.items()} == {status: status for status in jobs}
    return {status: job.job_id for status, job in jobs.items()}


async def test_every_final_state_is_purged_after_its_own_period_and_leaves_no_row() -> None:
    """Retention 1 h; dead letters 90 days; a job cancelled long before its time counts from its cancellation."""
    async with open_test_node() as node:
        await node.put_queue(retention_ms=3_600_000)
        waiting = [await node.create(delay_s=200 * 86_400), await node.create("other")]
        await node.claim("other", lease_s=43_200)
        jobs = await in_every_final_state(node)
        await node.advance(s=3_590)
        assert len([job for job in jobs.values() if await node.node.jobs.read(node.tenant, job)]) == 4
        await node.advance(s=30)
        left = [status for status, job in jobs.items() if await node.node.jobs.read(node.tenant, job)]
        assert left == ["DEAD"]
        await node.advance(s=90 * 86_400)
        assert await node.node.jobs.read(node.tenant, jobs["DEAD"]) is None
        states = check_rows(node.store, node.settings.cluster.group_count)
        assert set(states) == {job.job_id for job in waiting}
        rows = all_rows(node.store)
        assert not any(job in key for family in rows.values() for job in jobs.values() for key in family)


@pytest.mark.slow
async def test_cancelled_jobs_of_the_far_future_are_purged_however_many_there_are() -> None:
    """More than one sweep looks at; those that wait on are not touched."""
    async with open_test_node() as node:
        await node.put_queue(retention_ms=3_600_000)
        for number in range(12):
            replies = await node.create_many([{"delay_s": 86_400.0 * (1 + number)}] * 100)
            for reply in replies:
                assert reply.state is not None
                await node.cancel(reply.state)
        kept = await node.create(delay_s=86_400 * 5)
        await node.advance(s=3_600)
        for _ in range(20):
            await node.advance(s=10)
        assert [record.state.job_id for record in await node.list_jobs("default")] == [kept.job_id]
        assert (await node.depth()) == {"SCHEDULED": (0, 1, 0)}
        assert (await node.get(kept)).status is Status.SCHEDULED


async def listed(node: DirectNode, *statuses: Status, queue: str = "", pages_max: int = 1, limit: int = 100) -> list[bytes]:
    """Ids on the first pages of a listing."""
    found: list[bytes] = []
    cursor: bytes | None = None
    for _ in range(pages_max):
        page = await node.node.jobs.page(JobFilter(node.tenant, queue, frozenset(statuses)), cursor=cursor, limit=limit)
        found += [record.state.job_id for record in page.jobs]
        if (cursor := page.cursor) is None:
            break
    return found


@pytest.mark.slow
async def test_a_status_is_read_from_its_own_place_whatever_else_waits() -> None:
    """One page finds the few in each status among thousands in another."""
    async with open_test_node() as node:
        first = [reply.state.job_id for reply in await node.create_many([{"priority": "critical"}] * 4) if reply.state]
        running, stopping, retrying, dead = claimed = await node.claim(jobs_max=4, lease_s=43_000)
        await node.cancel(stopping)
        await node.complete(retrying, "retryable_failure", retry_after_s=36_000)
        await node.complete(dead, "fatal_failure")
        assert sorted(first) == sorted(job.state.job_id for job in claimed)
        for _ in range(8):
            await node.create_many([{}] * 1_000)
        await node.settle()
        await node.put_schedule(every_s=36_000)
        later = await node.create(delay_s=3_600)
        found = {status: await listed(node, status) for status in (Status.RUNNING, Status.CANCEL_REQUESTED, Status.RETRYING, Status.DEAD)}
        assert found == {
            Status.RUNNING: [running.state.job_id],
            Status.CANCEL_REQUESTED: [stopping.state.job_id],
            Status.RETRYING: [retrying.state.job_id],
            Status.DEAD: [dead.state.job_id],
        }
        scheduled = await listed(node, Status.SCHEDULED)
        assert scheduled[0] == later.job_id and len(scheduled) == 2
        assert set(await listed(node, *found)) == set(first)
        assert await listed(node, Status.RETRYING, queue="other") == []
        # A new leader knows it from the rows.
        await node.crash()
        await node.open()
        assert {status: await listed(node, status) for status in found} == found
        assert await listed(node, Status.SCHEDULED) == scheduled


@pytest.mark.slow
async def test_what_is_queued_is_found_behind_thousands_that_retry() -> None:
    async with open_test_node() as node:
        for _ in range(6):
            await node.create_many([{}] * 1_000)
            await node.settle()
            jobs = []
            while claimed := await node.claim(jobs_max=100):
                jobs += claimed
            ends = [(job.state.job_id, job.state.attempt, job.state.fencing, 3, b"", b"", 36_000_000) for job in jobs]
            await node.node.complete_many(ends)
        await node.advance(s=1)
        waiting = await node.create()
        await node.settle()
        assert await listed(node, Status.QUEUED) == [waiting.job_id]
        assert len(await listed(node, Status.RETRYING, pages_max=9, limit=1_000)) == 6_000


async def test_a_held_job_is_listed_as_scheduled_though_its_time_has_come() -> None:
    """A run that waits for the end of an earlier one is in no wheel, and lies under the watermark."""
    async with open_test_node() as node:
        await node.put_schedule(overlap="buffer_one")
        await node.start_run()
        (running,) = await node.claim()
        waiting = await node.start_run()
        await node.advance(s=1)
        assert await listed(node, Status.SCHEDULED) == [waiting.job_id]
        await node.complete(running)
        await node.settle()
        assert await listed(node, Status.SCHEDULED) == []
        assert await listed(node, Status.QUEUED) == [waiting.job_id]
        assert not any(map(node.node.dispatcher.timers.all_details, range(node.settings.cluster.group_count)))


@pytest.mark.slow
@pytest.mark.parametrize("statuses", [(), (Status.RUNNING, Status.SUCCEEDED)])
async def test_a_job_that_ends_while_a_page_is_read_is_on_it_once(statuses: tuple[Status, ...]) -> None:
    """Its row moves from `index` to `done` behind the reader's back."""
    async with open_test_node() as node:
        made = {reply.state.job_id for reply in await node.create_many([{}] * 1_000) if reply.state}
        await node.settle()
        jobs = []
        while claimed := await node.claim(jobs_max=100):
            jobs += claimed
        ends = [(job.state.job_id, job.state.attempt, job.state.fencing, 2, b"", b"", -1) for job in reversed(jobs)]
        ending = asyncio.ensure_future(node.node.complete_many(ends))
        found = await listed(node, *statuses, limit=1_000)
        await ending
        assert len(found) == len(made) and set(found) == made


@pytest.mark.slow
async def test_a_listing_reads_no_queue_in_groups_where_it_holds_nothing() -> None:
    async with open_test_node() as node:
        for number in range(200):
            await node.create(f"q{number}", delay_s=60)
        reads, scan = 0, node.store.scan

        def counting(*arguments: Any) -> Any:
            nonlocal reads
            reads += 1
            return scan(*arguments)

        node.store.scan = counting  # type: ignore[method-assign]
        assert len(await listed(node, limit=1)) == 1
        assert reads < 500


async def test_the_answer_to_a_call_for_many_is_kept_for_a_day() -> None:
    async with open_test_node() as node:
        call = PutIdempotentBulkResponse(keyed_call_id(node.tenant, "/redrive", "k"), node.tenant, "default", b"f" * 16)
        assert not (await node.propose(call)).replayed
        assert (await node.propose(replace(call, answer=b"{}"))).detail == ""
        assert (await node.propose(replace(call, answer=b"other"))).detail == (await node.propose(call)).detail == "{}"
        assert (await node.propose(replace(call, fingerprint=b"g" * 16))).refusal == "idempotency-key-reused"
        check_rows(node.store, node.settings.cluster.group_count)
        await node.create(delay_s=5 * 86_400)
        await node.advance(s=86_400 * 2)
        assert len(check_rows(node.store, node.settings.cluster.group_count)) == 1
