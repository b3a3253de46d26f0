"""Runs a cluster of whole nodes in the simulated world of `world.py`, on one thread and from one seed.

`VirtualCluster` owns the nodes, whose disks and clocks survive a crash. A node is built as in `node/build.py`, but without the transport:
its messages are encoded as usual, and then go through the simulated `Network`.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeVar

from msgspec.structs import replace as with_fields

from tests.harness.http import open_api
from tests.harness.virtual_loop import START_MS, VirtualLoop
from tests.harness.world import ClusterBroken, Machine, Network, Weather, World, ensure
from tests.harness.zones import ZoneFiles
from wheelsched.api.codec.job_history import archive_line
from wheelsched.cluster.replication.apply import AppliedGroupState, UnappliedEntry
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.cluster.transport import ClockOffsets
from wheelsched.cluster.transport.errors import PeerNotConnected
from wheelsched.cluster.transport.frames import BODY_BYTES_MAX
from wheelsched.cluster.transport.inbound_rpc import check_request
from wheelsched.core.clock import Clock
from wheelsched.core.errors import OutcomeUnknown, WheelschedError
from wheelsched.core.ids import group_of
from wheelsched.core.schemas.problem import from_problem
from wheelsched.core.settings import Settings
from wheelsched.cron import ZoneData
from wheelsched.model import keys
from wheelsched.model.commands import EntryPayload
from wheelsched.model.effects import Effect
from wheelsched.model.rows import JobState, decode_state
from wheelsched.node.clock_skew_check import ClockSkewMonitor
from wheelsched.node.components import NodeComponents, PeerNetworkHooks
from wheelsched.node.node import Node
from wheelsched.raft import AnyMessage, Configuration, make_configuration
from wheelsched.runtime.clock import JumpGuardedClock
from wheelsched.runtime.metrics import Metrics
from wheelsched.store import StoreFailed
from wheelsched.store.raftlog import RaftLog

PING_S: Final = 1.0
# The job cache is compared with the store only at every so many entries, because the comparison reads the whole cache.
CHECK_CACHE_EVERY: Final = 8

Result = TypeVar("Result")


class Down(Exception):
    """The node is down, so the request was not sent."""


class Gone(Exception):
    """The node died or did not respond in time, so the outcome of the request is unknown."""


class Watcher:
    """Observes what the nodes do. This base class ignores every event."""

    def note(self, event: str) -> None: ...
    def on_speaks_as_leader(self, node: int, group: int, term: int) -> None: ...
    def on_applied(self, node: VirtualNode, group: int, index: int) -> None: ...
    def on_run(self, group: int, index: int, effects: Sequence[Effect]) -> None: ...
    def on_effects(self, node: VirtualNode, group: int) -> None: ...
    def on_wall(self, node: int, ahead_ms: int) -> None: ...
    def on_leadership(self, node: int, group: int, begins: bool) -> None: ...


class SeenClock(JumpGuardedClock):
    """A node's clock that reports every wall time that it returns, so that the watcher knows the latest time that any node has used."""

    def __init__(self, clock: Clock, on_wall: Callable[[int], None]) -> None:
        self._on_wall = on_wall
        super().__init__(clock)

    def wall_ms(self) -> int:
        wall_ms = super().wall_ms()
        self._on_wall(wall_ms)
        return wall_ms


class CallNetwork(Network):
    """Adds the traffic that whole nodes need besides Raft messages: pings, and RPCs, each of which is delayed and lost independently."""

    def __init__(self, cluster: VirtualCluster) -> None:
        super().__init__(cluster)
        self._cluster = cluster
        self._asked: dict[asyncio.Future[bytes], tuple[int, int]] = {}  # the requests that await a response

    def reset(self, node: int, other: int) -> None:
        """Break and at once restore the connections between two nodes. Their requests in flight fail with `OutcomeUnknown`."""
        for answer, ends in self._asked.items():
            if ends in ((node, other), (other, node)) and not answer.done():
                answer.set_exception(OutcomeUnknown(f"the connection to n{ends[1]} was lost"))

    # Requests.

    async def request(self, sender: int, to: int, method: str, body: bytes, timeout_ms: int) -> bytes:
        check_request(method, body, f"n{to}")
        cluster, loop = self._cluster, self._loop
        cut_us = min((self._cut[link] for link in ((sender, to), (to, sender)) if link in self._cut), default=None)
        if not cluster.nodes[to].is_up or (cut_us is not None and loop.time_us() - cut_us >= cluster.weather.noticed_ms * 1_000):
            await asyncio.sleep(0.001)
            raise PeerNotConnected(f"n{to} is not connected", retry_after_s=1)
        answer: asyncio.Future[bytes] = loop.create_future()
        handlers: list[asyncio.Task[bytes]] = []
        self._asked[answer] = sender, to
        if self.is_open(sender, to) and not self._is_lost():
            self._at(loop.time_us() + self._delay_us(), to, partial(self._arrive, sender, to, method, body, answer, handlers))
        try:
            async with asyncio.timeout(timeout_ms / 1_000):
                return await answer
        except TimeoutError:
            raise OutcomeUnknown(f"n{to} has not answered") from None
        except asyncio.CancelledError:
            if self.is_open(sender, to):
                self._at(loop.time_us() + self._delay_us(), to, lambda: [handler.cancel() for handler in handlers])
            raise
        finally:
            del self._asked[answer]

    def _arrive(
        self, sender: int, to: int, method: str, body: bytes, answer: asyncio.Future[bytes], handlers: list[asyncio.Task[bytes]]
    ) -> None:
        node = self._cluster.nodes[to]
        if node.face is None or answer.done():
            if not answer.done():
                self._answer(sender, to, answer, OutcomeUnknown(f"the connection to n{to} was lost"))
            return
        task = asyncio.get_running_loop().create_task(self._handle(node.face, sender, method, body), name=f"n{to} {method}")
        handlers.append(task)
        node.tasks[task] = None
        task.add_done_callback(partial(self._answered, sender, node, node.life, answer))

    async def _handle(self, node: Node, sender: int, method: str, body: bytes) -> bytes:
        answer = await node.leaders.answer(sender, method, body)
        self._cluster.check_response(method, answer)
        return answer

    def _answered(self, sender: int, node: VirtualNode, life: int, answer: asyncio.Future[bytes], task: asyncio.Task[bytes]) -> None:
        node.tasks.pop(task, None)
        if task.cancelled() or node.life != life:
            self._answer(sender, node.node_id, answer, OutcomeUnknown(f"the connection to n{node.node_id} was lost"))
            return
        error = task.exception()
        if error is not None and not isinstance(error, WheelschedError):
            if not isinstance(error, StoreFailed):
                self._loop.failures.append(error)
            return
        # As in the real transport, only the error's code, text and retry delay reach the caller, not the exception itself.
        told = None if error is None else from_problem({"code": error.code, "detail": error.detail}, retry_after_s=error.retry_after_s)
        self._answer(sender, node.node_id, answer, task.result() if told is None else told)

    def _answer(self, sender: int, to: int, answer: asyncio.Future[bytes], result: bytes | WheelschedError) -> None:
        if self.is_open(to, sender) and not self._is_lost():
            self._at(self._loop.time_us() + self._delay_us(), sender, partial(_settle, answer, result))

    # Clocks.

    def ping(self, sender: VirtualNode, to: int) -> None:
        """Exchange a ping and a pong to measure a peer's clock offset, as the real transport does."""
        if self.is_open(sender.node_id, to) and sender.clock is not None:
            arrive = partial(self._ping_arrives, sender, sender.life, to, sender.clock.mono_ms())
            self._at(self._loop.time_us() + self._delay_us(), to, arrive)

    def _ping_arrives(self, sender: VirtualNode, life: int, to: int, sent_mono_ms: int) -> None:
        clock = self._cluster.nodes[to].clock
        if clock is not None and self.is_open(to, sender.node_id):
            pong = partial(self._pong_arrives, sender, life, to, sent_mono_ms, clock.machine_wall_ms())
            self._at(self._loop.time_us() + self._delay_us(), sender.node_id, pong)

    @staticmethod
    def _pong_arrives(sender: VirtualNode, life: int, to: int, sent_mono_ms: int, wall_ms: int) -> None:
        if sender.life == life and sender.clock is not None:
            sender.offsets.add(
                to, sent_mono_ms=sent_mono_ms, received_at_ms=wall_ms, answered_at_ms=wall_ms, back_mono_ms=sender.clock.mono_ms()
            )


def _settle(answer: asyncio.Future[bytes], result: bytes | WheelschedError) -> None:
    if answer.done():
        return
    if isinstance(result, bytes):
        answer.set_result(result)
    else:
        answer.set_exception(result)


class VirtualNode(Machine):
    """A machine that runs a whole node. `face` is that `Node`, or None while it is down."""

    def __init__(self, cluster: VirtualCluster, node_id: int) -> None:
        super().__init__(cluster, node_id)
        self.cluster = cluster
        self.zones = ZoneFiles()
        self.clock: SeenClock | None = None
        self.offsets = ClockOffsets(len(cluster.weather.sync_ms))
        self.face: Node | None = None

    @property
    def is_up(self) -> bool:
        return self.face is not None

    async def start(self) -> None:
        self.running = self.cluster.loop.create_task(self._live(), name=f"node {self.node_id}", context=self.context)
        while self.face is None and not self.running.done():  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(0.001)

    async def _live(self) -> None:
        cluster = self.cluster
        rng = random.Random(f"chance {cluster.seed} {self.node_id} {self.life}")
        clock = self.clock = SeenClock(self.machine_clock, partial(self._on_wall, self.life))
        self.offsets = ClockOffsets(len(cluster.nodes))
        settings: Settings = with_fields(cluster.settings, node=with_fields(cluster.settings.node, id=f"n{self.node_id}"))
        others = [node for node in cluster.nodes if node != self.node_id]
        guard = ClockSkewMonitor(clock, self.offsets)
        network = PeerNetworkHooks(partial(cluster.network.request, self.node_id), lambda: others, clock_guard=guard)
        make_replicas = partial(self._make_replicas, clock, rng, guard)
        node = Node(
            settings,
            self.store,
            clock,
            rng,
            Metrics(),
            cluster.read_zones or self.zones.read,
            make_replicas,
            network,
            archive_line=archive_line,
        )
        if not cluster.rewinds:
            node.trusted_time.leap = lambda: None  # type: ignore[method-assign]
        self._watch(node.replicas)
        self._watch_audit(node)
        await node.start()
        open_api(node)
        self.face, self.replicas = node, node.replicas
        async with asyncio.TaskGroup() as tasks:
            pinging = tasks.create_task(self._ping(others))
            await node.run()
            pinging.cancel()

    def _make_replicas(self, clock: SeenClock, rng: random.Random, guard: ClockSkewMonitor, node: NodeComponents) -> MultiRaft:
        groups = self.cluster.groups
        return self.cluster.replicas_type(
            self.store,
            RaftLog(self.store, groups),
            clock,
            rng,
            self.peers(),
            self.node_id,
            groups,
            first_configuration=self._first_configuration,
            on_effects=partial(self._on_effects, node),
            on_lead=partial(self._on_lead, node),
            on_follow=partial(self._on_follow, node),
            on_replaced=node.on_replaced,
            before_entries=node.on_entries_due,
            accepts_vote=guard.accepts_vote,
            stamp=node.stamp,
            settings=self.cluster.replica_settings,
        )

    def _first_configuration(self, group: int) -> Configuration:
        return self.cluster.configurations.get(group) or make_configuration(self.cluster.nodes)

    def _watch(self, replicas: MultiRaft) -> None:
        applier, life = replicas._applier, self.life
        apply, run = applier.apply, applier._run

        def ran(member: AppliedGroupState, txn: Any, entry: EntryPayload) -> Any:
            done = run(member, txn, entry)
            if self.life == life:
                self.cluster.watcher.on_run(member.group, member.state.applied_index + 1, done[1])
            return done

        def watched(item: UnappliedEntry) -> None:
            apply(item)
            if self.life == life:
                if not item.index % (CHECK_CACHE_EVERY << min(len(applier.job_cache.by_id) // 500, 6)):  # it reads every page
                    applier.job_cache.check(self.store, lambda job_id: group_of(job_id, self.cluster.settings.cluster.group_count))
                self.cluster.watcher.on_applied(self, item.replica.group, item.index)

        applier.apply = watched  # type: ignore[method-assign]
        applier._run = ran  # type: ignore[method-assign]

    def _watch_audit(self, node: NodeComponents) -> None:
        """Fail the run if the audit repairs a job, because the repair would hide the bug from all later checks."""
        repair = node.dispatcher.audit.repair

        def repaired(group: int, state: JobState) -> None:
            self.cluster.watcher.note(f"n{self.node_id} had lost a job of group {group}: {state}")
            self.cluster.loop.failures.append(ClusterBroken("audit_finds_nothing", node=self.node_id, group=group, state=state))
            repair(group, state)

        node.dispatcher.audit.repair = repaired

    def _on_wall(self, life: int, wall_ms: int) -> None:
        if self.life == life:
            self.cluster.watcher.on_wall(self.node_id, wall_ms - self.cluster.true_ms())

    def _on_effects(self, node: NodeComponents, group: int, effects: Sequence[Effect]) -> None:
        if group != keys.META_GROUP:
            self.cluster.watcher.on_effects(self, group)
        node.on_effects(group, effects)

    def _on_lead(self, node: NodeComponents, group: int) -> None:
        self.cluster.watcher.on_leadership(self.node_id, group, True)
        node.on_lead(group)

    def _on_follow(self, node: NodeComponents, group: int) -> None:
        self.cluster.watcher.on_leadership(self.node_id, group, False)
        node.on_follow(group)

    async def _ping(self, others: Sequence[int]) -> None:
        for other in others:  # the transport pings a peer as soon as it has connected
            self.cluster.network.ping(self.cluster.nodes[other], self.node_id)
        while True:
            for other in others:
                self.cluster.network.ping(self, other)
            await asyncio.sleep(PING_S)

    # Stopping.

    @property
    def has_ended(self) -> bool:
        """Whether the node has exited by itself, without `crash` or `stop`."""
        return self.running is not None and self.running.done()

    async def crash(self, keep_bytes_fraction: float = 0.0) -> None:
        self.face = self.clock = None
        await super().crash(keep_bytes_fraction)

    def hold(self) -> None:
        """Put a stopped node's store on hold, as if it had been restored from a backup with that option."""
        assert not self.is_up
        self.store.write({keys.META: {keys.HOLD_KEY: b"held"}})
        self.store = self.store.crash(1.0)

    async def stop(self, *, drain_ms: int = 0) -> None:
        """Stop the node as SIGTERM does, allowing `drain_ms` for the requests in flight."""
        assert self.face is not None and self.running is not None
        running, face = self.running, self.face
        face.drain()
        await asyncio.sleep(drain_ms / 1_000)
        face.stop()
        await asyncio.wait({running}, timeout=30)
        ensure(running.done(), "a_node_stops", node=self.node_id)
        self.life += 1
        self.face = self.replicas = self.clock = self.running = None
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        self.tasks.clear()
        running.result()
        self.store = self.store.crash(1.0)

    # Requests.

    async def call(self, what: Callable[[Node], Coroutine[Any, Any, Result]], *, within_s: float = 20.0) -> Result:
        """Run `what(node)` as a task of the node, and return its result or raise its error.

        Raise `Down` if the node is not running, and `Gone` if it dies meanwhile or takes longer than `within_s`.
        """
        if self.face is None:
            raise Down(self.node_id)
        life = self.life
        task = self.cluster.loop.create_task(what(self.face), context=self.context)
        self.tasks[task] = None
        try:
            await asyncio.wait({task}, timeout=within_s)
        finally:
            self.tasks.pop(task, None)
            if not task.done():
                task.cancel()
        if not task.done() or task.cancelled() or self.life != life:
            if task.done() and not task.cancelled():
                task.exception()
            raise Gone(self.node_id)
        return task.result()

    # State.

    @property
    def face_now(self) -> Node:
        assert self.face is not None, f"n{self.node_id} is down"
        return self.face

    def state_of(self, job_id: bytes) -> JobState:
        group = group_of(job_id, self.cluster.settings.cluster.group_count)
        row = self.store.get(keys.STATE, keys.state_key(group, job_id))
        assert row is not None
        return decode_state(row)


@dataclass
class VirtualCluster(World[VirtualNode]):
    """A simulated cluster. Its `nodes` are numbered from 1, and are down until they are started."""

    seed: int
    loop: VirtualLoop
    settings: Settings
    replica_settings: RaftReplicaSettings
    weather: Weather
    watcher: Watcher = field(default_factory=Watcher)
    replicas_type: type[MultiRaft] = MultiRaft
    configurations: Mapping[int, Configuration] = field(default_factory=dict)  # for groups in which not all nodes vote
    read_zones: Callable[[], ZoneData] | None = None  # overrides each node's own `zones`
    rewinds: bool = True  # if False, every corrected leap stays doubtful, for a model whose time never goes back
    nodes: dict[int, VirtualNode] = field(init=False, default_factory=dict)

    def __post_init__(self) -> None:
        self.groups = (*range(self.settings.cluster.group_count), keys.META_GROUP)
        self.network: CallNetwork = CallNetwork(self)
        for node_id in range(1, len(self.weather.sync_ms) + 1):
            self.nodes[node_id] = VirtualNode(self, node_id)

    def on_message(self, message: AnyMessage) -> None:
        if type(message).__name__ in ("Append", "Heartbeat", "InstallSnapshot"):
            self.watcher.on_speaks_as_leader(message.sender, message.group, message.term)

    def check_response(self, method: str, answer: bytes) -> None:
        ensure(len(answer) < BODY_BYTES_MAX, "an_answer_fits_its_frame", method=method, bytes=len(answer))

    def true_ms(self) -> int:
        """Return the time that an accurate wall clock would show."""
        return START_MS + self.loop.time_us() // 1_000

    def up(self) -> list[VirtualNode]:
        return [node for node in self.nodes.values() if node.is_up]

    def acting(self, group: int) -> list[VirtualNode]:
        return [node for node in self.up() if node.face is not None and node.face.replicas.leads(group)]

    async def close(self) -> None:
        self.network.is_calm = True
        for node in self.nodes.values():
            if node.running is not None:
                with suppress(Exception):
                    await node.crash(0.0)
