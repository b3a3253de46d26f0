"""Several nodes as one: any of them answers any call, and what one knew is known after it died."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec
import pytest

from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster
from tests.harness.http import beat, call, end, read
from wheelsched.cluster.replication import Proposer, propose_each
from wheelsched.cluster.routing.router import LeaderRouter, nobody
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.ids import group_of
from wheelsched.model.commands import Create, Reply
from wheelsched.model.rows import ClaimedJob, JobSpec, QueueSettings, encode_spec
from wheelsched.model.schedules import Definition, Overlap
from wheelsched.model.states import Status
from wheelsched.node import Node
from wheelsched.services import attempts
from wheelsched.services.result_types import JobFilter, JobRecord

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

TENANT = "default"
SPEC = encode_spec(JobSpec())


def a_create(face: Node, queue: str = "q", *, delay_ms: int = 0) -> Create:
    return Create(face.new_job_id(), TENANT, queue, 1, -1, delay_ms, 0, 0, SPEC, b"1")


async def create(face: Node, count: int, queue: str = "q", *, delay_ms: int = 0) -> list[bytes]:
    replies = await face.propose_many([a_create(face, queue, delay_ms=delay_ms) for _ in range(count)])
    assert not any(reply.refusal for reply in replies)
    return [reply.state.job_id for reply in replies if reply.state is not None]


async def claim(face: Node, count: int, queue: str = "q", *, wait_ms: int = 0) -> list[ClaimedJob]:
    return await face.claim(TENANT, [queue], jobs_max=count, lease_ms=None, wait_ms=wait_ms, worker="w")


async def succeed(face: Node, job: ClaimedJob) -> None:
    assert not (await end(face, job)).refusal


async def test_any_node_takes_any_job_and_shows_it_at_once() -> None:
    async with open_test_cluster() as cluster:
        for writer in cluster.nodes:
            for job_id in await create(cluster.face(writer), 20):
                for reader in cluster.nodes:
                    assert (await read(cluster.face(reader), job_id))["status"] == "QUEUED"


async def test_a_worker_of_one_node_is_given_the_jobs_of_all() -> None:
    async with open_test_cluster() as cluster:
        made = set(await create(cluster.face(1), 60))
        worker = cluster.face(3)
        claimed: list[ClaimedJob] = []
        async with asyncio.timeout(30):
            while len(claimed) < len(made):
                claimed += await claim(worker, 7, wait_ms=200)
        assert await claim(worker, 7) == []
        assert {job.state.job_id for job in claimed} == made
        assert len(claimed) == len(made)
        for job in claimed:
            await succeed(cluster.face(2), job)
        view = await cluster.face(1).queues.view(TENANT, "q")
        assert view is not None and sum(view.depth[Status.SUCCEEDED]) == len(made)


async def test_the_jobs_of_a_node_that_drains_reach_workers_of_others() -> None:
    """It leads its groups until its last call is answered, which may take seconds."""
    async with open_test_cluster() as cluster:
        leader = cluster.leader_of(0)
        assert leader is not None
        cluster.face(leader).drain()
        worker = cluster.face(cluster.others(leader)[0])
        command = next(command for _ in itertools.count() if group_of((command := a_create(worker)).job_id, GROUP_COUNT) == 0)
        await worker.propose(command)
        assert [job.state.job_id for job in await claim(worker, 1, wait_ms=10_000)] == [command.job_id]


async def test_a_live_worker_keeps_its_lease_through_a_change_of_leader() -> None:
    """Its heartbeat may come before the new leader has read the row of its job."""
    async with open_test_cluster() as cluster:
        await create(cluster.face(1), 1)
        (job,) = await claim(cluster.face(1), 1, wait_ms=10_000)
        group = group_of(job.state.job_id, GROUP_COUNT)
        old = cluster.leader_of(group)
        assert old is not None
        new = cluster.face(cluster.others(old)[0])
        cluster.face(old).replicas.transfer(group, new.replicas.node_id)
        while not new.replicas.leads(group):  # noqa: ASYNC110  # the very turn in which it begins to lead
            await asyncio.sleep(0)
        assert not (await beat(new, job)).refusal
        await succeed(new, job)


async def test_a_lease_that_is_made_longer_while_its_leader_changes_is_not_called_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """The longer one is in the log, and the node that put it there leads no more when it looks for the lease again."""
    async with open_test_cluster() as cluster:
        await create(cluster.face(1), 1)
        (job,) = await claim(cluster.face(1), 1, wait_ms=10_000)
        state, group = job.state, group_of(job.state.job_id, GROUP_COUNT)
        old = cluster.leader_of(group)
        assert old is not None
        leader = cluster.face(old)

        async def propose_and_hand_over(replicas: Proposer, *arguments: Any, **options: Any) -> list[Reply | Exception]:
            answers = await propose_each(replicas, *arguments, **options)
            if replicas is leader.replicas:
                leader.replicas.transfer(group, cluster.others(old)[0])
                while group in leader.dispatcher.led:  # noqa: ASYNC110
                    await asyncio.sleep(0)
            return answers

        monkeypatch.setattr(attempts, "propose_each", propose_and_hand_over)
        assert not (await beat(leader, job, lease_ms=state.lease_ms + 1)).refusal


async def test_pages_of_a_listing_neither_skip_nor_repeat_a_job_of_any_leader() -> None:
    async with open_test_cluster() as cluster:
        made = set(await create(cluster.face(2), 57, delay_ms=3_600_000))
        seen: list[bytes] = []
        cursor: bytes | None = None
        while True:
            page = await cluster.face(1).jobs.page(JobFilter(TENANT), cursor=cursor, limit=10)
            seen += [record.state.job_id for record in page.jobs]
            cursor = page.cursor
            if cursor is None:
                break
        assert len(seen) == len(made) and set(seen) == made


# Of these, 36 are more than one message between nodes holds.
LARGE, LARGE_COUNT = b'"%s"' % (b"x" * 250_000), 36


def asker_of_group_0(cluster: TestCluster) -> Node:
    """A node that has to ask another one about it."""
    leader = cluster.leader_of(0)
    assert leader is not None
    return cluster.face(cluster.others(leader)[0])


async def all_pages(read: Callable[[Any], Awaitable[tuple[Sequence[Any], Any]]], start: Any) -> list[Any]:
    """What all pages hold; several, and none of them empty."""
    found, cursor = await read(start)
    pages = [found]
    while cursor is not None:
        found, cursor = await read(cursor)
        pages.append(found)
    assert len(pages) > 1 and all(pages)
    return [record for page in pages for record in page]


async def test_a_page_of_large_jobs_fits_into_an_answer_between_nodes() -> None:
    async with open_test_cluster() as cluster:
        face = asker_of_group_0(cluster)
        drawn = (a_create(face, delay_ms=3_600_000) for _ in itertools.count())
        commands = itertools.islice((command for command in drawn if group_of(command.job_id, GROUP_COUNT) == 0), LARGE_COUNT)
        replies = await face.propose_many([msgspec.structs.replace(command, payload=LARGE) for command in commands])

        async def read_page(cursor: bytes | None) -> tuple[list[JobRecord], bytes | None]:
            page = await face.jobs.page(JobFilter(TENANT), cursor=cursor, limit=1_000)
            return page.jobs, page.cursor

        assert {record.state.job_id for record in await all_pages(read_page, None)} == {
            reply.state.job_id for reply in replies if reply.state
        }


async def test_pages_of_large_schedules_and_of_their_runs_fit_into_an_answer_between_nodes() -> None:
    async with open_test_cluster() as cluster:
        face = asker_of_group_0(cluster)
        drawn = (f"s{number}" for number in itertools.count())
        names = [*itertools.islice((name for name in drawn if face.dispatcher.group_of_schedule(TENANT, name) == 0), LARGE_COUNT)]
        for name in names:
            await cluster.leader(TENANT, name).schedules.put(Definition(b"", TENANT, name, "q", spec=SPEC, payload=LARGE))
        listed = await all_pages(lambda after: face.schedules.page(TENANT, queue="", after=after, limit=1_000), "")
        assert [record.definition.name for record in listed] == sorted(names)
        for _ in range(LARGE_COUNT):
            await call(face, "POST", f"/v1/schedules/{names[0]}/runs")

        async def read_runs(cursor: str) -> tuple[list[Any], str | None]:
            page = await call(face, "GET", f"/v1/schedules/{names[0]}/runs?limit=1000{cursor and f'&cursor={cursor}'}")
            return page["jobs"], page["next_cursor"]

        assert len({job["job_id"] for job in await all_pages(read_runs, "")}) == LARGE_COUNT


async def test_a_forecast_of_many_queues_fits_into_answers_between_nodes() -> None:
    """Each runs every minute of a week."""
    async with open_test_cluster() as cluster:
        face = asker_of_group_0(cluster)
        drawn = (f"s{number}" for number in itertools.count())
        names = [*itertools.islice((name for name in drawn if face.dispatcher.group_of_schedule(TENANT, name) == 0), 7)]
        for name in names:
            definition = Definition(b"", TENANT, name, name + "q" * 120, every_ms=60_000, anchor_ms=0, spec=SPEC)
            await cluster.leader(TENANT, name).schedules.put(definition)
        from_ms = (face.clock.wall_ms() // 60_000 + 2) * 60_000
        minutes = await face.forecasts.minutes(TENANT, from_ms=from_ms, to_ms=from_ms + 7 * 86_400_000)
        assert [minute.at_ms for minute in minutes] == [*range(from_ms, from_ms + 7 * 86_400_000, 60_000)]
        assert all(len(minute.queues) == len(names) for minute in minutes)


async def test_jobs_that_were_acknowledged_are_there_after_their_leader_died() -> None:
    async with open_test_cluster() as cluster:
        made = set(await create(cluster.face(1), 40))
        (first,) = await claim(cluster.face(1), 1)
        died = cluster.leader_of(0)
        assert died is not None
        await cluster.nodes[died].crash()
        survivor = cluster.face(cluster.others(died)[0])
        made |= set(await create(survivor, 10))
        claimed = [first]
        async with asyncio.timeout(20):
            while len(claimed) < len(made):
                claimed += await claim(survivor, 100, wait_ms=200)
        assert {job.state.job_id for job in claimed} == made
        tokens = [job.state.fencing for job in claimed]
        assert all(token > 0 for token in tokens)
        await cluster.nodes[died].start()
        await cluster.wait_led()
        page = await cluster.face(died).jobs.page(JobFilter(TENANT), cursor=None, limit=1_000)
        assert {record.state.job_id for record in page.jobs} == made


async def test_a_node_that_is_cut_off_answers_503_and_leads_nothing() -> None:
    async with open_test_cluster() as cluster:
        lonely = cluster.leader_of(0)
        assert lonely is not None
        cluster.isolate(lonely)
        others = [node_id for node_id in cluster.nodes if node_id != lonely]
        await create(cluster.face(others[0]), 20)
        assert not cluster.face(lonely).replicas.leads(0)
        # 503, or 504 for what it had in its log when it was cut off; never an answer that looks like the caller's fault.
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await cluster.face(lonely).propose(a_create(cluster.face(lonely)))
        assert cluster.face(lonely).dispatcher.led == []
        cluster.heal()
        await cluster.wait_led()
        await create(cluster.face(lonely), 20)


async def test_memory_equals_the_rows_after_leaders_changed_ten_times() -> None:
    """Whoever comes to lead a group again has each timer once."""
    async with open_test_cluster() as cluster:
        made = await create(cluster.face(1), 200, delay_ms=60_000)
        for turn in range(10):
            group = turn % GROUP_COUNT
            await cluster.wait_led()
            leader = cluster.leader_of(group)
            assert leader is not None
            replicas = cluster.face(leader).replicas
            replicas.transfer(group, cluster.others(leader)[turn % 2])
            await _until(lambda group=group, leader=leader: cluster.leader_of(group) not in (leader, None))  # type: ignore[misc]
        await cluster.wait_led()
        await _wait_loaded(cluster)
        timers = sum(len(cluster.face(node_id).dispatcher.timers) for node_id in cluster.nodes)
        assert timers == len(made)
        view = await cluster.face(2).queues.view(TENANT, "q")
        assert view is not None and sum(view.depth[Status.SCHEDULED]) == len(made)
        assert [await cluster.face(node_id).dispatcher.audit.sweep() for node_id in cluster.nodes] == [0, 0, 0]


async def test_a_queue_paused_on_one_node_gives_nothing_on_the_others() -> None:
    async with open_test_cluster() as cluster:
        await create(cluster.face(1), 30)
        assert (await call(cluster.face(1), "POST", "/v1/queues/q:pause"))["paused"]
        await _until(lambda: all(_settings(cluster, node_id).paused for node_id in cluster.nodes))
        assert await claim(cluster.face(2), 10) == []
        await call(cluster.face(3), "POST", "/v1/queues/q:resume")
        await _until(lambda: not any(_settings(cluster, node_id).paused for node_id in cluster.nodes))
        assert len(await claim(cluster.face(2), 10)) > 0


async def test_a_schedule_goes_on_after_its_leader_died() -> None:
    async with open_test_cluster() as cluster:
        definition = Definition(b"", TENANT, "beat", "q", every_ms=1_000, anchor_ms=0, overlap=Overlap.ALLOW, spec=SPEC)
        record, created = await cluster.leader(TENANT, "beat").schedules.put(definition)
        assert created
        first = record.course.next_at_ms
        leader = cluster.leader_of(cluster.face(1).dispatcher.group_of_schedule(TENANT, "beat"))
        assert leader is not None
        await cluster.nodes[leader].crash()
        survivor = cluster.face(cluster.others(leader)[0])
        jobs: list[ClaimedJob] = []
        async with asyncio.timeout(20):
            while len(jobs) < 3:
                jobs += await claim(survivor, 10, wait_ms=500)
        instants = sorted(job.state.run.scheduled_for_ms for job in jobs if job.state.run is not None)
        assert len(set(instants)) == len(instants)
        assert instants[0] >= first
        assert all((after - before) % 1_000 == 0 for before, after in itertools.pairwise(instants))


def _settings(cluster: TestCluster, node_id: int) -> QueueSettings:
    return cluster.face(node_id).dispatcher.queues.ensure(TENANT, "q").settings


async def _wait_loaded(cluster: TestCluster) -> None:
    await _until(lambda: all(cluster.face(node_id).dispatcher.is_loaded for node_id in cluster.nodes))
    for node_id in cluster.nodes:
        await cluster.face(node_id).dispatcher.loader.load_ahead()


async def _until(condition: Callable[[], bool]) -> None:
    """What several nodes come to agree on sets no event of the test's."""
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


class _Known:
    """What a node's own replica of a group knows."""

    node_id = 1

    def __init__(self, term: int, leader: int | None) -> None:
        self.term, self.leader = term, leader

    def term_of(self, group: int) -> int:
        return self.term

    def leader_of(self, group: int) -> int | None:
        return self.leader


@pytest.mark.parametrize(
    ("own_term", "own_leader", "told_term", "wanted"),
    [
        (3, 1, 0, 1),
        (3, 1, 3, 1),
        (3, None, 4, 2),
        (3, None, 3, 2),  # the group was left: no leader speaks to this replica any more
        (4, None, 3, None),  # an election
        (4, 1, 3, 1),
    ],
)
def test_who_leads_is_known_by_the_newest_term_also_where_the_group_was_left(
    own_term: int, own_leader: int | None, told_term: int, wanted: int | None
) -> None:
    leaders = LeaderRouter(_Known(own_term, own_leader), None, 8, tuple, nobody, tuple)  # type: ignore[arg-type]
    if told_term:
        leaders.on_leads(2, [(7, told_term)])
    assert leaders.leader_of(7) == wanted
