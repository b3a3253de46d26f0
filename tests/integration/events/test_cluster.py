"""Feed, sinks and trouble on the loop's virtual time, with nodes that are killed and cut off. The executor is played: no call is made.

At full size: `FEED_FAULTS=200 FEED_JOBS=100000 pytest tests/integration/events/test_cluster.py -k faults -s --timeout 0`.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
from structlog.testing import capture_logs

from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster
from tests.harness.http import call, open_api
from tests.harness.node import open_test_node
from tests.harness.process import size
from tests.support.feeds import as_history, history_of
from wheelsched.core.errors import Unavailable, WheelschedError
from wheelsched.core.schemas.callbacks import OutgoingWebhookRequest
from wheelsched.model import events as feed
from wheelsched.model import keys
from wheelsched.node import Node
from wheelsched.services.events.batch_queue import SinkDeliveryResult

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

FAULTS, JOBS = size("FEED_FAULTS", 8), size("FEED_JOBS", 800)
SINK = {"url": "https://example.org/"}


@pytest.fixture(autouse=True)
def _no_logs() -> Iterator[None]:
    """Calls go on at a node that was killed, and fail there; to draw their tracebacks takes longer than all else."""
    with capture_logs():
        yield


class Receiver:
    """`answer(call)`: its error, empty for 2xx, None where it hangs. `events`: of those that were taken; `keys`: of all calls."""

    def __init__(self, answer: Callable[[OutgoingWebhookRequest], str | SinkDeliveryResult | None]) -> None:
        self.answer = answer
        self.events: list[Any] = []
        self.keys: list[str] = []

    async def serve(self, node: Callable[[], Node | None]) -> None:
        while True:
            face = node()
            if face is None:
                await asyncio.sleep(0.1)
                continue
            for number, sent in (await face.sinks.outbox.take(self, 0.5)).items():
                self.keys.append(sent.idempotency_key)
                if (answer := self.answer(sent)) is not None:
                    error, http_status, retry_after_s = SinkDeliveryResult(answer) if isinstance(answer, str) else answer
                    self.events += [] if error else json.loads(bytes(sent.payload))
                    face.sinks.outbox.report(number, error, http_status=http_status, retry_after_s=retry_after_s)


@asynccontextmanager
async def three(receiver: Receiver) -> AsyncIterator[TestCluster]:
    async with open_test_cluster() as cluster, asyncio.TaskGroup() as tasks:
        serving = [tasks.create_task(receiver.serve(lambda node=node: node.face)) for node in cluster.nodes.values()]
        yield cluster
        for task in serving:
            task.cancel()


@asynccontextmanager
async def alone(receiver: Receiver) -> AsyncIterator[Node]:
    """On a still clock; sinks keep the loop's time."""
    async with open_test_node(settings={"executor": {"max_concurrency": 600}}) as direct, asyncio.TaskGroup() as tasks:
        open_api(direct.node)
        serving = tasks.create_task(receiver.serve(lambda: direct.node))
        yield direct.node
        serving.cancel()


async def create(node: Node, count: int) -> list[str]:
    made = await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail", "delay_s": 1e6}] * count})
    return [one["job"]["job_id"] for one in made["results"]]


def by_job(events: list[Any]) -> dict[str, list[Any]]:
    found = defaultdict(list)
    for event in events:
        found[event["subject"]].append(as_history(event))
    return found


class Storm:
    """Jobs and flows of all fates and a reader, each call to any node that is up."""

    def __init__(self, cluster: TestCluster) -> None:
        self.cluster = cluster
        self.rng = random.Random(1)
        self.events: list[Any] = []
        self.acknowledged: set[str] = set()
        self.place = ""

    async def ask(self, method: str, path: str, body: Any = None) -> Any:
        """{} where it came to nothing."""
        with suppress(WheelschedError, TimeoutError):
            async with asyncio.timeout(2):
                node = self.rng.choice([node_id for node_id, node in self.cluster.nodes.items() if node.is_up])
                return await self.cluster.call(node, method, path, body)
        await asyncio.sleep(0.1)
        return {}

    async def produce(self, total: int) -> None:
        job = {"queue": "mail", "retry": {"max_attempts": 2, "initial_backoff_s": 0.1}}
        flow = {"queue": "flows", "tasks": {"a": job, "b": job | {"after": ["a"]}, "c": job | {"after": ["b"], "when": "ended"}}}
        kinds = [job, job, job | {"delay_s": 1}, job | {"queue": "nobody", "start_deadline_s": 1}] * 5 + [flow]
        while (count := min(total - len(self.acknowledged), 100)) > 0:
            jobs = self.rng.choices(kinds, k=count)
            made = [
                one["job"]["job_id"]
                for one in (await self.ask("POST", "/v1/jobs:batch", {"jobs": jobs})).get("results", ())
                if "job" in one
            ]
            self.acknowledged.update(made)
            verbs = [("DELETE", ""), ("POST", ":run")] * 3
            await asyncio.gather(
                *(self.ask(method, f"/v1/jobs/{job_id}{verb}") for job_id, (method, verb) in zip(made, verbs, strict=False))
            )

    async def work(self) -> None:
        while True:
            jobs = (await self.ask("POST", "/v1/queues/mail:claim", {"max": 100, "lease_s": 2, "wait_s": 1})).get("jobs", ())
            outcomes = ["succeeded"] * 6 + ["retryable_failure", "fatal_failure"]
            ends = [{"token": job["lease_token"], "outcome": self.rng.choice(outcomes)} for job in jobs[2:]]
            if len(jobs) > 10:
                await self.ask("DELETE", f"/v1/jobs/{jobs[2].get('flow_run', jobs[2]['job_id'])}")
            await self.ask("POST", "/v1/attempts:complete", {"completions": ends})
            if jobs:  # the second one's lease runs out
                await self.ask("POST", f"/v1/attempts/{jobs[0]['lease_token']}:release")
                await self.ask("POST", f"/v1/jobs/{jobs[-1]['job_id']}:redrive")

    async def follow(self) -> None:
        while True:
            page = await self.ask("GET", f"/v1/events?wait_s=1&limit={self.rng.randint(1, 1_000)}{self.place}")
            if page and self.rng.random() < 0.9:  # else it restarts from the cursor that it had stored
                self.events += page["events"]
                self.place = f"&cursor={page['next_cursor']}"

    async def fault(self) -> None:
        node = self.cluster.nodes[self.rng.randint(1, 3)]
        for _ in range(self.rng.randrange(40)):
            await asyncio.sleep(0)  # in the midst of what was begun
        if self.rng.random() < 0.5:
            await node.crash()
        else:
            self.cluster.isolate(node.node_id)
        await asyncio.sleep(self.rng.uniform(0.1, 1.5))
        self.cluster.heal()
        if not node.is_up:
            await node.start()
        await asyncio.sleep(self.rng.random())


async def test_under_faults_a_reader_and_a_sink_get_exactly_the_history_of_every_job() -> None:
    receiver = Receiver(lambda _: "")
    async with three(receiver) as cluster, asyncio.TaskGroup() as tasks:
        await cluster.call(1, "PUT", "/v1/sinks/all", SINK)
        storm = Storm(cluster)
        following, *working = [tasks.create_task(work) for work in (storm.follow(), storm.work(), storm.work())]
        for number in range(1, FAULTS + 1):
            await asyncio.gather(storm.produce(JOBS * number // FAULTS), storm.fault())
        for task in working:
            task.cancel()
        await asyncio.sleep(15)
        following.cancel()
        assert (await cluster.call(2, "GET", "/v1/sinks/all"))["lag_s"] == 0
        read = by_job([event for event in storm.events if "job_id" in event["data"]])
        assert read.keys() >= storm.acknowledged
        for job_id, events in read.items():
            assert events == history_of(await cluster.call(1, "GET", f"/v1/jobs/{job_id}/events"))
    pushed = {event["id"]: event for event in receiver.events if "job_id" in event["data"]}
    assert by_job(list(pushed.values())) == read
    kinds = Counter(event["type"].rpartition(".")[2] for event in storm.events)
    assert kinds.keys() >= {"retrying", "released", "cancel_requested", "succeeded", "dead", "cancelled", "skipped"}
    print(f"{FAULTS} faults, {len(read)} jobs, {len(storm.events)} events read, {len(receiver.events)} pushed: {dict(kinds)}")


async def test_an_event_is_on_every_node_at_once_and_ends_a_wait_within_a_second() -> None:
    async with open_test_cluster() as cluster:
        waiting = asyncio.gather(*(cluster.call(node, "GET", "/v1/events?wait_s=60") for node in cluster.nodes))
        await asyncio.sleep(3)
        await create(cluster.face(1), 1)
        pages = await asyncio.gather(*(cluster.call(node, "GET", "/v1/events") for node in cluster.nodes))
        assert [len(page["events"]) for page in pages + await asyncio.wait_for(waiting, 1)] == [1] * 6
        cluster.isolate(1)
        await asyncio.sleep(2)
        with pytest.raises(Unavailable):
            await cluster.call(1, "GET", "/v1/events")


async def test_a_wait_does_not_spin_on_its_last_fraction() -> None:
    async with alone(Receiver(lambda _: "")) as node:
        assert (await call(node, "GET", "/v1/events?wait_s=0.05000000001"))["events"] == []


async def test_the_cursor_stands_still_for_a_group_without_a_leader_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    async with alone(Receiver(lambda _: "")) as node:
        await create(node, 100)
        with monkeypatch.context() as patch:
            patch.setattr(node.leaders, "leader_of", lambda group: node.leaders.own_id if group else None)
            first = await call(node, "GET", "/v1/events")
        second = await call(node, "GET", f"/v1/events?cursor={first['next_cursor']}")
    assert 0 < len(second["events"]) == 100 - len(first["events"]) < 100


async def test_no_worker_is_told_once_and_its_end_once_whoever_leads() -> None:
    receiver = Receiver(lambda _: "")
    async with three(receiver) as cluster:

        async def kill_its_leader() -> None:
            node = cluster.nodes[cluster.leader("default", "mail").leaders.own_id]
            await node.crash()
            await asyncio.sleep(2)
            await node.start()

        await cluster.call(1, "PUT", "/v1/sinks/oncall", SINK | {"types": ["trouble", "dead"]})
        job = await cluster.call(1, "POST", "/v1/jobs", {"queue": "mail"})
        await asyncio.sleep(58)
        await kill_its_leader()
        await asyncio.sleep(20)
        assert [event["data"]["code"] for event in receiver.events] == ["no-worker"]
        await kill_its_leader()
        await asyncio.sleep(17)
        await cluster.call(1, "DELETE", f"/v1/jobs/{job['job_id']}")
        await asyncio.sleep(65)
    begin, end = (event["data"] for event in receiver.events)
    assert (begin["until"], end["since"], bool(end["until"])) == (None, begin["since"], True)


async def test_a_receiver_that_is_down_for_ten_minutes_gets_the_same_batches_and_then_all() -> None:
    receiver = Receiver(lambda _: "connection: refused")
    async with alone(receiver) as node:
        await create(node, 10)  # before its time
        await call(node, "PUT", "/v1/sinks/s", SINK | {"batch_max": 30})
        job_ids = await create(node, 80)
        await asyncio.sleep(300)
        await call(node, "POST", "/v1/jobs:cancel", {"job_ids": job_ids})
        await asyncio.sleep(300)
        await node.time_travel.advance(node.clock.wall_ms() + 5_000)
        sink = await call(node, "PUT", "/v1/sinks/s", SINK | {"batch_max": 30})
        assert (sink["lag_s"], sink["last_error"], len(set(receiver.keys))) == (5, "connection: refused", GROUP_COUNT)
        assert list(node.sinks.samples()) == [("sinks_failing", (), 1)]
        assert 10 <= len(receiver.keys) / GROUP_COUNT <= 20
        receiver.answer = lambda sent: "http-status: answered 500" if receiver.keys.count(sent.idempotency_key) == 1 else ""
        await asyncio.sleep(310)
        sink = await call(node, "GET", "/v1/sinks/s")
    assert [[row["version"] for row in rows] for rows in by_job(receiver.events).values()] == [[1, 2]] * 80
    assert (sink["lag_s"], sink["last_error"], sink["missed_until"]) == (0, None, None)


async def test_a_sink_gets_every_event_after_a_weekend_and_they_are_deleted_afterwards() -> None:
    receiver = Receiver(lambda sent: "" if "healthy" in sent.target.url else "http-status: the server returned 503")
    async with alone(receiver) as node:
        await call(node, "PUT", "/v1/sinks/s", SINK)
        for _ in range(3):
            await create(node, 10)
            await node.time_travel.advance(node.clock.wall_ms() + 20 * 3_600_000)
        (listed, *_) = (await call(node, "GET", "/v1/events"))["events"]
        await call(node, "PUT", "/v1/sinks/s", {"url": "https://example.org/healthy"})
        await asyncio.sleep(5)
        assert (len(receiver.events), (await call(node, "GET", "/v1/sinks/s"))["missed_until"]) == (30, None)
        assert {event["feedid"] for event in receiver.events} == {listed["feedid"], (await node.feed.identity()).hex()}
        await node.time_travel.advance(node.clock.wall_ms() + 61_000)
        assert len((await call(node, "GET", "/v1/events"))["events"]) == 10


@pytest.mark.parametrize(("days", "has_ample_room"), [(30, True), (1, False)])
async def test_a_sink_that_was_down_too_long_says_so_and_goes_on_at_once_when_it_is_mended(days: int, has_ample_room: bool) -> None:
    receiver = Receiver(lambda sent: "" if "mended" in sent.target.url else "dns: no such name")
    async with alone(receiver) as node:
        await call(node, "PUT", "/v1/sinks/s", SINK)
        lost = await call(node, "POST", "/v1/jobs", {"queue": "mail", "delay_s": 1e7})
        await asyncio.sleep(100)
        node.store.has_ample_room = has_ample_room
        await node.time_travel.advance(node.clock.wall_ms() + days * 86_400_000 + 60_000)
        await create(node, 20)
        await call(node, "PUT", "/v1/sinks/s", {"url": "https://example.org/mended"})
        await asyncio.sleep(2)
        assert (len(receiver.events), (await call(node, "GET", "/v1/sinks/s"))["missed_until"]) == (20, lost["created_at"])
        await call(node, "DELETE", "/v1/sinks/s")
        await create(node, 20)
        await asyncio.sleep(2)
        assert len(receiver.events) == 20
        assert not [key for key, _ in node.store.scan(keys.META, b"", b"", 1_000) if key[2:3] in b"kK"]


@pytest.mark.parametrize("error", ["connection: refused", None], ids=["refuse", "hang"])
async def test_a_hundred_dead_sinks_hold_up_no_other(error: str | None) -> None:
    receiver = Receiver(lambda sent: "" if "good" in sent.target.url else error)
    async with alone(receiver) as node:
        for number in range(100):
            await call(node, "PUT", f"/v1/sinks/{number}", SINK)
        await create(node, 20)
        await asyncio.sleep(5)
        assert len(receiver.keys) <= (300 if error else 100 + 5 * 100)
        await call(node, "PUT", "/v1/sinks/good", {"url": "https://example.org/good"})
        await create(node, 20)
        await asyncio.sleep(2)
        assert len(receiver.events) == 20


async def test_a_batch_that_is_too_large_is_halved_until_it_passes() -> None:
    def answer(sent: OutgoingWebhookRequest) -> str | SinkDeliveryResult:
        sizes.append(len(sent.payload))
        return SinkDeliveryResult("http-status: answered 413", 413) if sizes[-1] > 2_000 else ""

    sizes: list[int] = []
    receiver = Receiver(answer)
    async with alone(receiver) as node:
        await call(node, "PUT", "/v1/sinks/s", SINK)
        job_ids = await create(node, 300)
        await call(node, "POST", "/v1/jobs:cancel", {"job_ids": job_ids})
        await asyncio.sleep(5)
        assert (await call(node, "GET", "/v1/sinks/s"))["last_error"] is None
    assert [[row["version"] for row in rows] for rows in by_job(receiver.events).values()] == [[1, 2]] * 300
    assert 0 < sum(size > 2_000 for size in sizes) <= 6 * GROUP_COUNT, "the smaller size is remembered"


async def test_a_single_event_that_is_too_large_is_retried_with_backoff() -> None:
    receiver = Receiver(lambda _: SinkDeliveryResult("http-status: answered 413", 413))
    async with alone(receiver) as node:
        await call(node, "PUT", "/v1/sinks/s", SINK)
        await create(node, 1)
        await asyncio.sleep(60)
        assert (await call(node, "GET", "/v1/sinks/s"))["last_error"] == "http-status: answered 413"
    assert 3 < len(receiver.keys) < 15


@pytest.mark.parametrize("is_changed", [False, True])
async def test_retry_after_pauses_all_groups_of_a_sink_until_it_is_over_or_the_sink_is_changed(is_changed: bool) -> None:
    receiver = Receiver(lambda _: SinkDeliveryResult("http-status: answered 429", 429, 60) if len(receiver.keys) == 1 else "")
    async with alone(receiver) as node:
        await call(node, "PUT", "/v1/sinks/s", SINK)
        await create(node, 1)
        await asyncio.sleep(1)
        await create(node, 40)
        await asyncio.sleep(10 if is_changed else 58)
        assert len(receiver.keys) == 1
        if is_changed:
            await call(node, "PUT", "/v1/sinks/s", {"url": "https://example.org/other"})
        await asyncio.sleep(3)
    assert len(receiver.events) == 41


@pytest.mark.parametrize("gap_s", [0, 0.3, 0.9])
async def test_a_sink_that_is_deleted_and_put_again_at_once_keeps_its_new_progress(gap_s: float) -> None:
    receiver = Receiver(lambda _: "")
    async with alone(receiver) as node:
        for is_first in (True, False):
            await call(node, "PUT", "/v1/sinks/s", SINK)
            await create(node, 100)
            await asyncio.sleep(3)
            if is_first:
                await call(node, "DELETE", "/v1/sinks/s")
                await asyncio.sleep(gap_s)
        for group in range(GROUP_COUNT):
            row = node.store.get(keys.META, feed.key_of(group, feed.PROGRESS, "default", "s"))
            assert row is not None and feed.decode_progress(row).position > node.sinks.of("default")["s"].starts[group]
