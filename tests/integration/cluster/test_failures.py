"""Cases from the field about leadership, replication, disks, and leases and clocks of several nodes (tests/cases.md).

Most are stories of three whole nodes on a virtual loop: real time does not matter, a minute passes at once. `POST` over HTTP and nodes
that move to other addresses need sockets.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import aiohttp
import msgspec
import pytest

from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster
from tests.harness.http import beat, call, end, read
from tests.harness.links import free_ports
from tests.harness.logs import quiet_logs
from tests.harness.meeting import MeetingNode
from tests.harness.node import make_settings, open_test_node
from tests.harness.replica_cluster import SMALL, ReplicaCluster, jobs_of
from tests.harness.socket_cluster import SocketCluster, all_there, is_settled
from tests.harness.socket_cluster import create as create_far_off
from tests.harness.virtual_cluster import Gone, VirtualCluster, VirtualNode, Watcher
from tests.harness.virtual_loop import LoopClock, VirtualLoop
from tests.harness.world import SlowStore, Weather
from wheelsched import api
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.cluster.routing import router as node_leaders
from wheelsched.cluster.transport.peer import PeerAddress
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.ids import format_job_id
from wheelsched.core.settings import Settings
from wheelsched.model.commands import Create, Reply
from wheelsched.model.rows import ClaimedJob, JobSpec, encode_spec
from wheelsched.model.states import Outcome
from wheelsched.node import Node, build
from wheelsched.raft import Append, EntryKind, make_entry
from wheelsched.services.result_types import JobFilter
from wheelsched.store.memory import MemoryStore

pytestmark = pytest.mark.virtual_time

TENANT = "default"
GROUP = 0
# An attempt that ends badly is tried again at once: who is given the job next is what is looked at.
SPEC = encode_spec(JobSpec(initial_backoff_ms=0, max_backoff_ms=0))
LONG_S = 600

Result = TypeVar("Result")


@pytest.fixture(autouse=True)
def _quiet() -> None:
    quiet_logs()


class Given:
    """A job in the hands of a worker: of which node, and when, in ms of the loop."""

    def __init__(self, node: int, at_ms: int, job: ClaimedJob) -> None:
        self.node, self.at_ms, self.state = node, at_ms, job.state


class Story(Watcher):
    """Three nodes and one group. Watches that no two act for it at a time; `leaderships`: (ms, node, whether it begins)."""

    def __init__(self, loop: VirtualLoop) -> None:
        self.loop = loop
        settings = make_settings({"cluster": {"group_count": 1}})
        self.cluster = VirtualCluster(1, loop, settings, RaftReplicaSettings(), Weather(), self)
        self.nodes = self.cluster.nodes
        self.network = self.cluster.network
        self.leaderships: list[tuple[int, int, bool]] = []
        self.given: list[Given] = []
        self.broken = ""
        self._workers: list[asyncio.Task[None]] = []

    # What the nodes do, of which only the leaderships matter here.

    def on_effects(self, node: VirtualNode, group: int) -> None:
        others = [other.node_id for other in self.cluster.acting(group) if other is not node]
        if others:
            self.broken = f"n{node.node_id} acts beside {others}"

    def on_leadership(self, node: int, group: int, begins: bool) -> None:
        if group == GROUP:
            self.leaderships.append((self.now_ms, node, begins))

    # Time, and who is who.

    @property
    def now_ms(self) -> int:
        return self.loop.time_us() // 1_000

    async def sleep(self, s: float) -> None:
        await asyncio.sleep(s)
        assert not self.broken, self.broken

    async def until(self, condition: Callable[[], object], *, within_s: float) -> None:
        until_ms = self.now_ms + int(within_s * 1_000)
        while not condition():
            assert self.now_ms < until_ms, "it did not come to pass"
            await self.sleep(0.005)

    def leader(self) -> int:
        (leader,) = self.cluster.acting(GROUP)
        return leader.node_id

    async def wait_led(self, *, by: Sequence[int] = (1, 2, 3), within_s: float = 5.0) -> int:
        await self.until(lambda: any(node.node_id in by for node in self.cluster.acting(GROUP)), within_s=within_s)
        return self.leader()

    def others(self, node: int) -> list[int]:
        return [other for other in self.nodes if other != node]

    def isolate(self, node: int) -> None:
        for other in self.others(node):
            self.network.cut(node, other)
            self.network.cut(other, node)

    def face(self, node: int) -> Node:
        face = self.nodes[node].face
        assert face is not None, f"n{node} is down"
        return face

    def timers(self, node: int) -> int:
        return len(self.face(node).dispatcher.timers)

    # What clients and workers do.

    async def ask(self, node: int, what: Callable[[Node], Coroutine[Any, Any, Result]]) -> Result:
        return await self.nodes[node].call(what)

    async def create(self, node: int, *delays_ms: int) -> list[bytes]:
        commands = [Create(self.face(node).new_job_id(), TENANT, "q", 1, -1, delay_ms, 0, 0, SPEC, b"1") for delay_ms in delays_ms]
        replies = await self.ask(node, lambda face: face.propose_many(commands))
        refused = [reply for reply in replies if reply.refusal]
        if refused:
            raise Unavailable(refused[0].detail)
        return [command.job_id for command in commands]

    async def claim(self, node: int, *, jobs_max: int = 1, lease_s: float = LONG_S, wait_s: float = 0.0) -> list[ClaimedJob]:
        jobs = await self.ask(
            node,
            lambda face: face.claim(
                TENANT, ["q"], jobs_max=jobs_max, lease_ms=int(lease_s * 1_000), wait_ms=int(wait_s * 1_000), worker=f"w{node}"
            ),
        )
        self.given += [Given(node, self.now_ms, job) for job in jobs]
        return jobs

    async def complete(self, node: int, job: ClaimedJob) -> Reply:
        return await self.ask(node, lambda face: end(face, job))

    async def read(self, node: int, job_id: bytes) -> Any:
        return await self.ask(node, lambda face: read(face, job_id))

    async def history(self, node: int, job_id: bytes) -> dict[int, int]:
        """What became of each attempt, by fencing token."""
        leader = self.leader()  # of the one group there is
        found = await self.ask(leader, lambda face: face.jobs.attempts(TENANT, job_id))
        assert found is not None
        record, rows = found
        told = {row.fencing: row.outcome for _, row in rows if row.fencing}
        return {record.state.fencing: record.state.outcome} | told

    def employ(self, *nodes: int) -> None:
        """A worker at each: it takes one job after the other, and keeps it."""
        for node in nodes:
            self._workers.append(asyncio.ensure_future(self._work(node)))

    async def _work(self, node: int) -> None:
        while True:
            try:
                await self.claim(node, wait_s=2.0)
            except (Unavailable, OutcomeUnknown, Gone):
                await self.sleep(0.05)

    def times_given(self) -> Counter[bytes]:
        return Counter(given.state.job_id for given in self.given)

    # Its beginning and its end.

    async def open(self) -> None:
        self.network.is_calm = True
        for node in self.nodes.values():
            await node.start()
        await self.wait_led()
        await self.sleep(1)

    async def close(self) -> None:
        for worker in self._workers:
            worker.cancel()
        await asyncio.gather(*self._workers, return_exceptions=True)
        await self.cluster.close()

    def check(self) -> None:
        assert not self.broken, self.broken
        for failure in self.loop.failures:
            raise failure
        for node in self.nodes.values():
            if node.running is not None and node.running.done():
                node.running.result()


def tell(story: Callable[[Story], Coroutine[Any, Any, None]]) -> None:
    loop = VirtualLoop(random.Random(1), turn_us=20)

    async def told() -> None:
        nodes = Story(loop)
        try:
            await nodes.open()
            await story(nodes)
            nodes.check()
        finally:
            await nodes.close()

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(told())


# ---- leadership


@pytest.mark.slow
def test_a_group_that_goes_back_and_forth_has_each_timer_once_and_fires_it_once() -> None:
    """Ten leaders in turn, two nodes; after each the new one's timers are those that are stored, the old one has none."""

    async def story(nodes: Story) -> None:
        made = await nodes.create(1, *(1_000 * second for second in range(1, 31) for _ in range(10)))
        started_ms = nodes.now_ms
        nodes.employ(1, 2, 3)
        pair = [nodes.leader(), nodes.others(nodes.leader())[0]]
        for turn in range(10):
            old, new = pair[turn % 2], pair[1 - turn % 2]
            nodes.face(old).replicas.transfer(GROUP, new)
            await nodes.wait_led(by=[new])
            await nodes.sleep(1.5 - (nodes.now_ms - started_ms) % 1_000 / 1_000)  # between two seconds nothing is due
            passed_s = (nodes.now_ms - started_ms) // 1_000
            assert [nodes.timers(new), nodes.timers(old)] == [10 * (30 - passed_s), 0]
        await nodes.until(lambda: len(nodes.given) >= len(made), within_s=40)
        await nodes.sleep(5)
        assert nodes.times_given() == Counter(made)

    tell(story)


@pytest.mark.slow
def test_a_leader_cut_off_with_its_workers_gives_nothing_and_history_has_every_attempt() -> None:
    """It is kept busy all the time. It stops before the next one begins, and what its worker reports late is refused, on record."""

    async def story(nodes: Story) -> None:
        lonely = nodes.leader()
        near = nodes.others(lonely)
        answered: list[bytes] = []

        async def keep_busy(node: int) -> None:
            while True:
                with suppress(Unavailable, OutcomeUnknown, Gone):
                    answered.extend(await nodes.create(node, 0))
                await asyncio.sleep(0.1)

        await nodes.create(lonely, 0)
        (held,) = await nodes.claim(lonely, lease_s=5, wait_s=1)
        nodes.employ(lonely, *near)
        busy = [asyncio.ensure_future(keep_busy(node)) for node in (lonely, near[0])]
        await nodes.sleep(2)
        nodes.isolate(lonely)
        cut_ms = nodes.now_ms
        await nodes.wait_led(by=near)
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await nodes.ask(lonely, lambda face: beat(face, held))
        await nodes.sleep(15)
        healed_ms = nodes.now_ms
        nodes.network.heal()
        for task in busy:
            task.cancel()
        await nodes.sleep(5)

        since = [(at_ms, node, begins) for at_ms, node, begins in nodes.leaderships if cut_ms < at_ms < healed_ms]
        assert [(node == lonely, begins) for _, node, begins in since] == [(True, False), (False, True)]
        ended_ms = since[0][0]
        assert not [given for given in nodes.given if given.node == lonely and ended_ms < given.at_ms < healed_ms]
        assert [given for given in nodes.given if given.node != lonely and ended_ms < given.at_ms < healed_ms]

        reply = await nodes.complete(lonely, held)
        assert reply.refusal == "stale-lease"
        times = nodes.times_given()
        assert times.pop(held.state.job_id) == 2
        assert set(times) >= set(answered) and set(times.values()) == {1}
        for given in nodes.given:
            outcome = (await nodes.history(near[0], given.state.job_id))[given.state.fencing]
            assert outcome == (Outcome.LEASE_EXPIRED if given.state.fencing == held.state.fencing else Outcome.RUNNING)

    tell(story)


@pytest.mark.slow
def test_a_leader_that_stood_still_wakes_up_as_no_leader_and_its_old_term_writes_nothing() -> None:
    """SIGSTOP for 20 s, SIGCONT. Jobs that came due meanwhile are given once, and an entry of the old term enters no log."""

    async def story(nodes: Story) -> None:
        stopped = nodes.leader()
        near = nodes.others(stopped)
        made = await nodes.create(stopped, *range(1_000, 31_000, 500))
        nodes.employ(1, 2, 3)
        await nodes.sleep(3)
        old_term = nodes.nodes[stopped].member(GROUP).raft.term
        nodes.loop.pause(stopped)
        paused_ms = nodes.now_ms
        await nodes.sleep(20)
        resumed_ms = nodes.now_ms
        nodes.loop.resume(stopped)
        await nodes.until(lambda: any(node == stopped and not begins for _, node, begins in nodes.leaderships), within_s=0.1)
        assert [(node == stopped, begins) for at_ms, node, begins in nodes.leaderships if at_ms > paused_ms] == [
            (False, True),
            (True, False),
        ]
        assert nodes.leader() in near

        await nodes.sleep(2)
        for other in near:
            raft = nodes.nodes[other].member(GROUP).raft
            last, last_term = raft.log.last_index, raft.log.last_term
            assert raft.term > old_term
            entry = make_entry(GROUP, last + 1, old_term, EntryKind.EMPTY)
            late = Append(GROUP, stopped, other, old_term, last, last_term, (entry,), last)
            nodes.face(other).replicas.on_messages(stopped, [(GROUP, late)])
            await nodes.sleep(0.01)
            nodes.check()
            kept = raft.log.last_index < entry.index or raft.log.term(entry.index) != old_term
            assert kept, "a write of the old term was taken"
        await nodes.sleep(12)
        assert nodes.times_given() == Counter(made)
        in_time = [given for given in nodes.given if paused_ms + 3_000 < given.state.fire_at_ms - nodes.cluster.true_ms() + nodes.now_ms]
        assert in_time and all(given.at_ms > paused_ms for given in in_time)
        assert any(paused_ms < given.at_ms < resumed_ms for given in nodes.given), "others went on without it"

    tell(story)


async def post(url: str, queue: str, key: str = "") -> tuple[int, dict[str, str], dict[str, Any]]:
    async with (
        aiohttp.ClientSession() as session,
        session.post(f"{url}/v1/jobs", json={"queue": queue, "delay_s": 900}, headers={"Idempotency-Key": key} if key else {}) as answer,
    ):
        return answer.status, dict(answer.headers), msgspec.json.decode(await answer.read())


async def queued(cluster: TestCluster, node: int, queue: str) -> list[str]:
    page = await cluster.face(node).jobs.page(JobFilter(TENANT, queue=queue), cursor=None, limit=100)
    return [format_job_id(record.state.job_id) for record in page.jobs]


def check_try_again(answer: tuple[int, dict[str, str], dict[str, Any]]) -> None:
    status, headers, problem = answer
    assert status in (503, 504), answer
    assert headers["Content-Type"].startswith("application/problem+json") and problem["code"] in ("unavailable", "timeout")
    if status == 503:
        assert int(headers["Retry-After"]) >= 1


@asynccontextmanager
async def served(cluster: TestCluster, node: int) -> AsyncIterator[str]:
    server = await api.serve(cluster.face(node), host="127.0.0.1", port=0)
    try:
        yield f"http://127.0.0.1:{server.port}"
    finally:
        await server.close()


@pytest.mark.slow
async def test_who_asks_a_node_without_a_quorum_is_told_to_come_again_and_nothing_is_left_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """Isolated followers and leaders; 503 with Retry-After, never a 4xx. The retry with the same key makes one job."""
    monkeypatch.setattr(node_leaders, "PATIENCE_S", 0.3)
    async with open_test_cluster() as cluster:
        lonely = cluster.leader_of(0)
        assert lonely is not None
        async with served(cluster, lonely) as url:
            cluster.isolate(lonely)
            # So many that every group is among them: those it led, and those that it followed.
            answers = await asyncio.gather(*(post(url, "keyed", f"order-{number}") for number in range(12)))
            for answer in answers:
                check_try_again(answer)
            others = cluster.others(lonely)
            async with asyncio.timeout(20):
                while any(cluster.leader_of(group) not in others for group in range(GROUP_COUNT)):  # noqa: ASYNC110  # in several nodes
                    await asyncio.sleep(0.02)
            refused = [await post(url, "unkeyed") for _ in range(4)]
            assert [answer[0] for answer in refused] == [503] * 4, "its leadership is over, so it is known that nothing was done"
            for answer in refused:
                check_try_again(answer)
            cluster.heal()
            await cluster.wait_led()
            again = [await post(url, "keyed", f"order-{number}") for number in range(12)]
            assert {answer[0] for answer in again} <= {200, 201}
            assert sorted(await queued(cluster, others[0], "keyed")) == sorted(answer[2]["job_id"] for answer in again)
            assert await queued(cluster, others[0], "unkeyed") == []


@pytest.mark.slow
async def test_a_create_during_an_election_waits_for_it_or_is_told_to_come_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader has just died. A patient node answers 201 once there is a leader, an impatient one 503."""
    async with open_test_cluster() as cluster:
        died = cluster.leader_of(0)
        assert died is not None
        survivor = cluster.others(died)[0]
        async with served(cluster, survivor) as url:
            monkeypatch.setattr(node_leaders, "PATIENCE_S", 0)
            await cluster.nodes[died].crash()
            answers = await asyncio.gather(*(post(url, "election", f"order-{number}") for number in range(16)))
            assert {answer[0] for answer in answers} - {201}, "some of them are of the groups that it led"
            for answer in answers:
                if answer[0] != 201:
                    check_try_again(answer)
            monkeypatch.setattr(node_leaders, "PATIENCE_S", 20)
            again = await asyncio.gather(*(post(url, "election", f"order-{number}") for number in range(16)))
            assert {answer[0] for answer in again} <= {200, 201}
            assert sorted(await queued(cluster, survivor, "election")) == sorted(answer[2]["job_id"] for answer in again)


@pytest.mark.slow
def test_a_cancel_that_was_answered_holds_under_the_next_leader() -> None:
    """No worker was there, the leader dies right after its answer; the job is never given to anybody."""

    async def story(nodes: Story) -> None:
        leader = nodes.leader()
        survivor = nodes.others(leader)[0]
        cancelled, kept = await nodes.create(leader, 0, 0)
        await nodes.ask(leader, lambda face: call(face, "DELETE", f"/v1/jobs/{format_job_id(cancelled)}"))
        await nodes.nodes[leader].crash(0.0)
        nodes.employ(*nodes.others(leader))
        await nodes.wait_led()
        await nodes.sleep(5)
        assert nodes.times_given() == Counter([kept])
        assert (await nodes.read(survivor, cancelled))["status"] == "CANCELLED"

    tell(story)


# ---- membership


class MovableCluster(SocketCluster):
    """Nodes with stores that survive them, each started with the addresses that are known at that time."""

    def __init__(self, names: Sequence[str], monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(names)
        self.stores: dict[str, MemoryStore] = {}
        monkeypatch.setattr(build, "open_store", self._open_store)
        monkeypatch.setattr(build, "open_real_clock", lambda _settings: LoopClock())

    def _open_store(self, settings: Settings, _metrics: object) -> MemoryStore:
        before = self.stores.get(settings.node.id)
        store = self.stores[settings.node.id] = MemoryStore() if before is None else before.crash(1.0)
        return store

    def move(self, *names: str) -> None:
        self.ports |= dict(zip(names, free_ports(len(names)), strict=True))


@pytest.mark.slow
async def test_nodes_that_come_back_at_other_addresses_find_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """Same ids and data, other addresses in the settings. First two of three, the third knowing the old ones only; then all."""
    names = ("n1", "n2", "n3")
    cluster = MovableCluster(names, monkeypatch)
    try:
        await asyncio.gather(*(cluster.start(name, names) for name in names))
        await cluster.wait(lambda view: is_settled(view) and len(view.members) == 3 and all(member.is_up for member in view.members))
        jobs = await create_far_off(cluster.nodes["n1"], 40)
        for moved in (("n2", "n3"), names):
            await asyncio.gather(*(cluster.kill(name) for name in moved))
            cluster.move(*moved)
            await asyncio.gather(*(cluster.start(name, names) for name in moved))
            view = await cluster.wait(
                lambda view: (
                    is_settled(view)
                    and [member.peer for member in view.members] == [f"127.0.0.1:{cluster.ports[name]}" for name in names]
                    and all(member.is_up for member in view.members)
                ),
                "n2",
            )
            assert [member.state for member in view.members] == ["active"] * 3
            for name in names:
                jobs += await create_far_off(cluster.nodes[name], 20)
                assert await all_there(cluster.nodes[name], jobs)
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


@pytest.mark.linux
async def test_a_name_is_resolved_anew_for_each_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """With names in place of addresses: a node that comes back elsewhere under its name is found."""
    loop = asyncio.get_running_loop()
    resolve, where = loop.getaddrinfo, {"n2.test": "127.0.0.1"}

    async def resolved(host: str, port: int, **options: Any) -> Any:
        return await resolve(where.get(host, host), port, **options)

    monkeypatch.setattr(loop, "getaddrinfo", resolved)
    names = ("n1", "n2")
    n1, n2 = MeetingNode("n1", names=names), MeetingNode("n2", names=names)
    ids = {node.name: node.identity.raft_id for node in (n1, n2)}
    for node in (n1, n2):
        await node.transport.listen()
    port = n2.transport.port
    n1.transport.set_peers({ids["n2"]: PeerAddress("n2", "n2.test", port)})
    n2.transport.set_peers({ids["n1"]: PeerAddress("n1", "127.0.0.1", n1.transport.port)})
    running = [asyncio.create_task(node.transport.run()) for node in (n1, n2)]
    try:
        async with asyncio.timeout(20):
            await n1.transport.wait_connected(ids["n2"])
            running[1].cancel()
            await asyncio.wait({running[1]})
            again = MeetingNode("n2", n2.store.crash(1.0), names)
            again.transport._listener._address = ("127.0.0.2", port)
            where["n2.test"] = "127.0.0.2"
            again.transport.set_peers({ids["n1"]: PeerAddress("n1", "127.0.0.1", n1.transport.port)})
            running[1] = asyncio.create_task(again.transport.run())
            while [peer.connects for peer in n1.transport.statistics().peers] != [2]:  # noqa: ASYNC110  # no event tells of it
                await asyncio.sleep(0.01)
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


# ---- disks


@pytest.mark.slow
def test_a_node_whose_disk_fills_up_hands_over_and_comes_back_with_room() -> None:
    """Low, it takes no new jobs and goes on with what there is; without room it hands over what it leads before it ends."""

    async def story(nodes: Story) -> None:
        full = nodes.leader()
        near = nodes.others(full)
        made = await nodes.create(full, *[0] * 20, *[60_000] * 20)
        (held,) = await nodes.claim(full, wait_s=1)
        nodes.nodes[full].store.writable = False
        with pytest.raises(Unavailable, match="disk is nearly full") as refused:
            nodes.face(full).check_admission()
        assert refused.value.retry_after_s
        nodes.face(full).check_admission(new_jobs=False)
        assert not nodes.face(full).readiness().ready
        nodes.face(near[0]).check_admission()
        made += await nodes.create(near[0], 0, 0)
        assert not (await nodes.complete(full, held)).refusal
        (held,) = await nodes.claim(full, wait_s=1)
        await nodes.ask(full, lambda face: call(face, "DELETE", f"/v1/jobs/{format_job_id(made[-1])}"))

        before_ms = nodes.now_ms
        term = nodes.nodes[near[0]].member(GROUP).raft.term
        nodes.nodes[full].store.must_stop = True
        running = nodes.nodes[full].running
        assert running is not None
        await nodes.until(running.done, within_s=5)
        running.result()
        assert nodes.leader() in near
        (ended_ms,) = [at_ms for at_ms, node, begins in nodes.leaderships if node == full and not begins and at_ms > before_ms]
        (began_ms,) = [at_ms for at_ms, node, begins in nodes.leaderships if node != full and begins and at_ms > before_ms]
        assert began_ms - ended_ms < 200, "nobody waited for an election"
        assert nodes.nodes[near[0]].member(GROUP).raft.term == term + 1
        assert not (await nodes.complete(near[0], held)).refusal
        made += await nodes.create(near[1], 0)

        await nodes.nodes[full].stop()  # what is left of its process
        await nodes.nodes[full].start()
        nodes.face(full).check_admission()
        await nodes.until(lambda: nodes.face(full).readiness().ready, within_s=10)
        for job_id in made:
            await nodes.read(full, job_id)
        await nodes.until(lambda: len({node.digest(GROUP) for node in nodes.nodes.values()}) == 1, within_s=5)

    tell(story)


@pytest.mark.slow
async def test_a_cut_after_any_write_while_the_log_is_compacted_loses_nothing() -> None:
    """A node alone, whose log is compacted again and again. Every image of its disk, as of each write, starts with everything that
    was answered by then, and goes on."""
    async with ReplicaCluster(1, settings=SMALL) as cluster:
        node = cluster.nodes[1]
        answered: set[int] = set()
        images: list[tuple[Any, set[int]]] = []

        class Recording(SlowStore):
            def write(self, puts: Any, ranges: Any = ()) -> None:
                super().write(puts, ranges)
                images.append((self._image(), set(answered)))

        await node.crash(1.0)
        store = Recording(lambda: 1)
        store._families = {family: rows.snapshot() for family, rows in node.store._families.items()}
        store._synced = store._image()
        node.store = store
        cluster._restart(node)
        await cluster.advance(20)
        for number in range(60):
            await cluster.create(number)
            answered.add(number)
        assert cluster.replicas.status(GROUP).first_index > 30, "it was compacted"
        await node.crash(1.0)
        firsts = set()
        for image, known in images:
            cluster.digests.clear()  # it goes on with another entry than the first time
            after = SlowStore(lambda: 1)
            after._families = {family: rows.snapshot() for family, rows in image.items()}
            after._synced = after._image()
            node.store = after
            cluster._restart(node)
            await cluster.advance(20)
            assert jobs_of(cluster.leader) >= known
            firsts.add(cluster.replicas.status(GROUP).first_index)
            await cluster.create(1_000)
            await node.crash(1.0)
        assert len(firsts) > 3, "before and after compactions"


async def test_a_node_without_room_for_new_jobs_can_be_drained_purged_and_backed_up(tmp_path: Path) -> None:
    """Creates are refused with room left for the rest: claim, complete, cancel, purge, and a backup."""
    async with open_test_node(serve=True) as node, aiohttp.ClientSession(node.url) as http:

        async def call(method: str, path: str, body: Any = None, *, status: int) -> Any:
            async with http.request(method, path, json=body) as answer:
                assert answer.status == status, await answer.text()
                return msgspec.json.decode(await answer.read() or b"null")

        await node.put_queue("q", retention_ms=60_000)
        made = [(await call("POST", "/v1/jobs", {"queue": "q"}, status=201))["job_id"] for _ in range(3)]
        node.store.writable = False
        for path, body in (("/v1/jobs", {"queue": "q"}), ("/v1/jobs:batch", {"jobs": [{"queue": "q"}]})):
            problem = await call("POST", path, body, status=503)
            assert problem["code"] == "unavailable" and "disk" in problem["detail"]
        assert (await node.depth("q"))["QUEUED"] == (0, 3, 0)
        (job,) = (await call("POST", "/v1/queues/q:claim", {"max": 1}, status=200))["jobs"]
        await call("POST", f"/v1/attempts/{job['lease_token']}:heartbeat", {}, status=200)
        await call("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"}, status=200)
        left = [job_id for job_id in made if job_id != job["job_id"]]
        await call("DELETE", f"/v1/jobs/{left[0]}", status=200)
        backup = await node.node.backups.take(str(tmp_path / "b"))
        assert backup.manifest is not None
        await node.advance(s=75)
        (record,) = await node.list_jobs("q")
        assert format_job_id(record.state.job_id) == left[1], "what had ended is purged"
        node.store.writable = True
        await call("POST", "/v1/jobs", {"queue": "q"}, status=201)


# ---- clocks


@pytest.mark.slow
@pytest.mark.parametrize("whom", ["the owner", "everybody"])
def test_after_ten_seconds_without_the_others_jobs_are_on_time_again_within_a_second(whom: str) -> None:
    """Links are cut for 10 s, right before a due time. Where a majority is left it goes on by itself; where none is, the first
    leader after it does. What came due meanwhile fires within a second of it, and what comes due later is on time."""

    async def story(nodes: Story) -> None:
        owner = nodes.leader()
        made = await nodes.create(owner, 5_000, 8_000, 20_000, 21_000)
        created_ms = nodes.now_ms
        nodes.employ(1, 2, 3)
        await nodes.sleep(4.9)
        for node in (owner,) if whom == "the owner" else (1, 2, 3):
            nodes.isolate(node)
        if whom == "the owner":
            led_ms = await nodes.wait_led(by=nodes.others(owner), within_s=2) and nodes.now_ms
        await nodes.sleep(14.9 - (nodes.now_ms - created_ms) / 1_000)
        nodes.network.heal()
        if whom == "everybody":
            led_ms = await nodes.wait_led(within_s=2) and nodes.now_ms
        await nodes.sleep(15)
        assert nodes.times_given() == Counter(made)
        at_ms = {given.state.job_id: given.at_ms for given in nodes.given}
        first, second, third, fourth = (at_ms[job_id] - created_ms for job_id in made)
        led = led_ms - created_ms - 5  # it is looked at every 5 ms
        assert led <= first <= led + 1_000
        assert led <= second <= led + 1_000 if whom == "everybody" else 8_000 <= second + 10 < 8_300
        assert 20_000 <= third + 10 < 20_300 and 21_000 <= fourth + 10 < 21_300

    tell(story)


@pytest.mark.slow
def test_a_leader_whose_clock_was_set_wrong_says_so_and_steps_down() -> None:
    """Two seconds back is past the limit of 250 ms. Others lead until its clock is right; nothing fires twice."""

    async def story(nodes: Story) -> None:
        off = nodes.leader()
        made = await nodes.create(off, *range(1_000, 31_000, 1_000))
        nodes.employ(1, 2, 3)
        await nodes.sleep(3.5)
        machine = nodes.nodes[off].machine_clock
        machine.stepped_ms = -2_000
        await nodes.wait_led(by=nodes.others(off), within_s=3)
        (reason,) = nodes.face(off).readiness().reasons
        assert "250 ms" in reason
        await nodes.sleep(10)
        assert nodes.leader() != off and not any(node == off and begins for at, node, begins in nodes.leaderships if at > 5_000)
        machine.stepped_ms = 0
        await nodes.until(lambda: nodes.face(off).readiness().ready, within_s=10)
        await nodes.sleep(25)
        assert nodes.times_given() == Counter(made)
        assert all(given.state.attempt == 1 for given in nodes.given)

    tell(story)
