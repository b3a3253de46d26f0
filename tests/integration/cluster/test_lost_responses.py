"""What a caller is told of a command whose answer was lost on the way from the leader."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster
from tests.harness.http import call, end, read
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.api.forwarding import REQUEST
from wheelsched.api.handlers.audit import author_of
from wheelsched.cluster.routing import router as leaders_module
from wheelsched.cluster.routing.router import PROPOSE
from wheelsched.core.errors import NotFound, NotLeader, OutcomeUnknown, Unavailable
from wheelsched.core.ids import CreationSequenceCounter, format_job_id, group_of, keyed_job_id, parse_job_id
from wheelsched.model.commands import Create
from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.model.states import Outcome
from wheelsched.node import Node

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

TENANT = "default"
SPEC = encode_spec(JobSpec())


@pytest.mark.parametrize("is_sent", [True, False], ids=("sent", "not sent"))
async def test_a_command_that_may_have_been_done_is_not_told_as_refused(is_sent: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A create with a key is proposed again, for a second one does no harm; but when nobody leads any more, the first may be there."""
    monkeypatch.setattr(leaders_module, "PATIENCE_S", 0.2)
    async with open_test_cluster() as cluster:
        leader = cluster.leader_of(0)
        assert leader is not None
        face = cluster.face(next(node_id for node_id in cluster.nodes if node_id != leader))
        key = next(key for number in range(1_000) if group_of(keyed_job_id(TENANT, key := f"k-{number}"), GROUP_COUNT) == 0)
        create = Create(keyed_job_id(TENANT, key), TENANT, "q", 1, -1, 0, 0, 0, SPEC, b"1", b"f" * 16)
        request = face.leaders._request

        async def lose_answers(node: int, method: str, body: bytes, timeout_ms: int) -> bytes:
            if method != PROPOSE.name:
                return await request(node, method, body, timeout_ms)
            if not is_sent:
                raise Unavailable("not connected")
            await request(node, method, body, timeout_ms)
            raise OutcomeUnknown("the connection broke")

        face.leaders._request = lose_answers
        with pytest.raises(OutcomeUnknown if is_sent else Unavailable):
            await face.propose(create)
        face.leaders._request = request
        assert await is_there(face, create.job_id) is is_sent


@pytest.mark.parametrize("count", [1, 2])
async def test_only_a_lone_create_is_forwarded_in_its_callers_task_and_ends_with_it(count):
    async with open_test_cluster() as cluster:
        face = cluster.face(next(iter(cluster.others(cluster.leader_of(0)))))
        job_ids = (job_id for number in range(1_000) if group_of(job_id := keyed_job_id(TENANT, f"k-{number}"), GROUP_COUNT) == 0)
        creates = [Create(next(job_ids), TENANT, "q", 1, -1, 0, 0, 0, SPEC, b"1", b"f" * 16) for _ in range(count)]
        request, senders = face.leaders._request, []

        async def forward_slowly(node, method, *rest):
            if method == PROPOSE.name and not senders:
                senders.append(asyncio.current_task())
                await asyncio.sleep(1)
            return await request(node, method, *rest)

        face.leaders._request = forward_slowly
        caller = asyncio.create_task(face.propose_many(creates))
        await asyncio.sleep(0.5)
        caller.cancel()
        await asyncio.sleep(2)
        assert caller.cancelled() and (senders == [caller]) is (count == 1)
        assert [await is_there(face, create.job_id) for create in creates] == [count > 1] * count
        assert [reply.replayed for reply in await face.propose_many(creates)] == [count > 1] * count


async def a_job(cluster: TestCluster, *, is_dead: bool) -> tuple[Node, bytes]:
    """One that waits, or a dead letter; and a node that does not lead its group."""
    face = cluster.face(1)
    job_id = face.new_job_id()
    await face.propose(Create(job_id, TENANT, "q", 1, -1, 0 if is_dead else 3_600_000, 0, 0, SPEC, b"1"))
    if is_dead:
        await work_on(face, Outcome.FATAL_FAILURE)
    leader = cluster.leader_of(group_of(job_id, GROUP_COUNT))
    assert leader is not None
    return cluster.face(cluster.others(leader)[0]), job_id


async def work_on(face: Node, outcome: Outcome) -> None:
    (job,) = await face.claim(TENANT, ["q"], jobs_max=1, lease_ms=None, wait_ms=10_000, worker="w")
    await end(face, job, outcome)


async def ask_and_lose_the_answer(face: Node, *asked: Any, is_worked_on: bool = False, meanwhile: Any = None, **headers: str) -> Any:
    """The first answer is lost. `is_worked_on`: before the request is passed on again the job has run, and succeeded.

    `meanwhile` is another client's request, as the arguments of `call`, which takes effect at the same point.
    """
    request = face.leaders._request

    async def lose(node: int, method: str, body: bytes, timeout_ms: int) -> bytes:
        answer = await request(node, method, body, timeout_ms)
        if method not in (REQUEST.name, PROPOSE.name):
            return answer
        face.leaders._request = request
        if is_worked_on:
            await work_on(face, Outcome.SUCCEEDED)
        if meanwhile:
            await call(face, *meanwhile)
        raise OutcomeUnknown("the connection broke")

    face.leaders._request = lose
    return await call(face, *asked, **headers)


async def is_there(face: Node, job_id: bytes) -> bool:
    try:
        await read(face, job_id)
    except NotFound:
        return False
    return True


@pytest.mark.parametrize(
    ("method", "verb", "body", "headers"),
    [
        ("PATCH", "", {"delay_s": 7_200}, {"If_Match": '"v1"'}),
        ("PATCH", "", {"delay_s": 0}, {"If_Match": '"v1"'}),
        ("POST", ":run", None, {}),
        ("POST", ":redrive", None, {}),
    ],
    ids=("change", "change to now", "run", "redrive"),
)
async def test_a_change_that_was_made_is_not_refused_when_it_is_sent_again(
    method: str, verb: str, body: Any, headers: dict[str, str]
) -> None:
    """Else a PATCH with `If-Match` met its own version, and a redrive found no dead letter."""
    async with open_test_cluster() as cluster:
        face, job_id = await a_job(cluster, is_dead=verb == ":redrive")
        is_due = body != {"delay_s": 7_200}
        path = f"/v1/jobs/{format_job_id(job_id)}{verb}"
        told = await ask_and_lose_the_answer(face, method, path, body, is_worked_on=is_due, **headers)
        assert told["status"] == ("SUCCEEDED" if is_due else "SCHEDULED")


async def test_a_discard_that_took_effect_succeeds_when_it_is_sent_again() -> None:
    async with open_test_cluster() as cluster:
        face, job_id = await a_job(cluster, is_dead=True)
        assert await ask_and_lose_the_answer(face, "POST", f"/v1/jobs/{format_job_id(job_id)}:discard") == {"discarded": 1}
        assert not await is_there(face, job_id)


async def test_a_schedule_whose_answer_was_lost_is_not_made_or_deleted_twice() -> None:
    """A second delete would find nothing, and a second creation the name taken: the caller has to look."""
    async with open_test_cluster() as cluster:
        leader = cluster.leader(TENANT, "daily")
        face = next(cluster.face(node) for node in cluster.nodes if cluster.face(node) is not leader)
        body = {"name": "daily", "every_s": 3_600, "job_template": {"queue": "q"}}
        for asked in (("POST", "/v1/schedules", body), ("DELETE", "/v1/schedules/daily")):
            with pytest.raises(OutcomeUnknown):
                await ask_and_lose_the_answer(face, *asked)
        with pytest.raises(NotFound):
            await call(face, "GET", "/v1/schedules/daily")


async def test_a_change_that_cannot_be_read_is_not_told_as_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever heard that nothing was accepted would send it again, and hear that somebody else had changed the job."""
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        made = await call(cluster.nodes["n1"], "POST", "/v1/jobs", {"queue": "q", "delay_s": 600})

        async def moved(_tenant: str, _job_id: bytes) -> None:
            raise NotLeader("another node leads since this instant")

        with monkeypatch.context() as patched:
            for node in cluster.nodes.values():
                patched.setattr(node.jobs, "read", moved)
                patched.setattr(node.jobs, "read_after_pending", moved)
            with pytest.raises(OutcomeUnknown, match="was changed"):
                await call(cluster.nodes["n1"], "PATCH", f"/v1/jobs/{made['job_id']}", {"priority": "bulk"}, If_Match='"v1"')
        assert (await call(cluster.nodes["n1"], "GET", f"/v1/jobs/{made['job_id']}"))["version"] == 2


async def test_a_leader_whose_api_is_not_open_yet_is_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may lead before it serves: whoever passed it a request in that moment was told that the request was wrong."""
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        made = await call(cluster.nodes["n1"], "POST", "/v1/jobs", {"queue": "q", "delay_s": 600})
        answerers = [node.leaders._handlers for node in cluster.nodes.values()]
        passed = [each.pop(REQUEST.name) for each in answerers]

        async def open_apis() -> None:
            await asyncio.sleep(0.5)
            for each, answerer in zip(answerers, passed, strict=True):
                each[REQUEST.name] = answerer

        opening = asyncio.ensure_future(open_apis())
        await asyncio.gather(*(call(node, "GET", f"/v1/jobs/{made['job_id']}") for node in cluster.nodes.values()))
        await opening


@pytest.mark.parametrize("headers", [{}, {"If_Match": '"v1"'}], ids=("unconditional", "if-match"))
async def test_a_resent_patch_neither_overwrites_a_later_change_nor_reports_a_conflict(headers: dict[str, str]) -> None:
    async with open_test_cluster() as cluster:
        face, job_id = await a_job(cluster, is_dead=False)
        path = f"/v1/jobs/{format_job_id(job_id)}"
        with pytest.raises(OutcomeUnknown):
            await ask_and_lose_the_answer(face, "PATCH", path, {"payload": "A"}, meanwhile=("PATCH", path, {"payload": "B"}), **headers)
        job = await read(face, job_id)
        assert (job["payload"], job["version"]) == ("B", 3)


async def test_a_resent_cancel_does_not_report_a_conflict_that_it_caused() -> None:
    async with open_test_cluster() as cluster:
        job = await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"})
        (claimed,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"]
        face = cluster.face(cluster.others(cluster.leader_of(group_of(parse_job_id(job["job_id"]), GROUP_COUNT)))[0])
        success = ("POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": "succeeded"})
        with pytest.raises(OutcomeUnknown):
            await ask_and_lose_the_answer(face, "DELETE", f"/v1/jobs/{job['job_id']}", meanwhile=success)


SCHEDULE = {"every_s": 3_600, "job_template": {"queue": "runs"}}
SINK = {"url": "http://127.0.0.1:9/"}


@pytest.mark.parametrize(
    ("path", "body", "first", "second"),
    [
        ("/v1/queues/q", {}, ("PUT", "", {"max_concurrency": 1}), ("PUT", "", {"max_concurrency": 2})),
        ("/v1/queues/q", {}, ("POST", ":pause", None), ("POST", ":resume", None)),
        ("/v1/queues/q", {}, ("DELETE", "", None), ("PUT", "", {"max_concurrency": 2})),
        ("/v1/schedules/s", SCHEDULE, ("POST", ":pause", None), ("POST", ":resume", None)),
        ("/v1/sinks/s", SINK, ("DELETE", "", None), ("PUT", "", SINK)),
        ("/v1/tenants/t", {}, ("PUT", "", {"weight": 2}), ("PUT", "", {"weight": 3})),
    ],
    ids=("queue settings", "queue pause", "queue deletion", "schedule pause", "sink deletion", "tenant settings"),
)
async def test_a_resent_change_of_settings_does_not_undo_a_later_one(path: str, body: Any, first: Any, second: Any) -> None:
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        await cluster.call(1, "PUT", path, body)
        group = cluster.face(1).dispatcher.group_of_schedule(TENANT, "s") if "schedules" in path else META_GROUP
        face = cluster.face(cluster.others(cluster.face(1).leaders.leader_of(group))[0])
        meanwhile = (second[0], path + second[1], second[2])
        await ask_and_lose_the_answer(face, first[0], path + first[1], first[2], meanwhile=meanwhile)
        entries = (await call(face, "GET", "/v1/audit"))["entries"]
        assert len(entries) == 3, "one entry for each request"
        after = await call(face, "GET", path)
        await call(face, *meanwhile)
        again = await call(face, "GET", path)
        assert [after.get(name) for name in ("settings", "paused", "url")] == [again.get(name) for name in ("settings", "paused", "url")]


async def test_equal_requests_at_two_nodes_in_one_millisecond_are_not_taken_for_a_resend() -> None:
    """A command is skipped if its author is already in the audit log, so two requests must never get the same author."""
    async with open_test_cluster() as cluster:
        nodes = [cluster.face(node_id) for node_id in (1, 2)]
        assert nodes[0].clock.wall_ms() == nodes[1].clock.wall_ms()
        requests = [
            SimpleNamespace(caller=SimpleNamespace(name="ops", token_id=""), body=b"{}", shared=SimpleNamespace(orders=orders))
            for orders in (CreationSequenceCounter(node.clock) for node in nodes)
        ]
        authors = [author_of(node, request, "tenants_put") for _ in range(20_000) for node, request in zip(nodes, requests, strict=True)]
    assert len(set(authors)) == len(authors)
