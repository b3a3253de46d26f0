"""Simulated machines on a `VirtualLoop`, with disks, clocks and links that can fail. A run uses one thread and one seed.

The machines run either whole nodes (`virtual_cluster.py`) or only the replication layer (`tests/sim/cluster_sim.py`).
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar
from zlib import crc32

from tests.harness.virtual_loop import OWNER, LoopClock, VirtualLoop
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.replica import Replica
from wheelsched.model import keys
from wheelsched.raft import AnyMessage, decode_message, encode_message, without_pulses
from wheelsched.store import StoreFailed
from wheelsched.store.memory import MemoryStore, SortedRows, _apply

Kind = TypeVar("Kind", bound="Machine")


class ClusterBroken(AssertionError):
    """An invariant of the cluster was violated. `name` identifies it."""

    def __init__(self, name: str, **facts: object) -> None:
        super().__init__(f"{name}: " + ", ".join(f"{key}={value!r}" for key, value in facts.items()))
        self.name = name


def ensure(ok: object, name: str, **facts: object) -> None:
    if not ok:
        raise ClusterBroken(name, **facts)


@dataclass(frozen=True, slots=True)
class Weather:
    """How unreliable the links, disks and clocks are. Setting `Network.is_calm` ends the loss, duplication and long delays.

    `loss` and `duplication` are probabilities for each batch of messages. `sync_ms` gives each node's slowest fsync, and `clock_rates` the
    speed of each node's monotonic clock.
    """

    loss: float = 0.0
    delay_ms: int = 1
    holds_cut: bool = False  # whether a cut link delivers its messages when it heals, so that stale responses arrive
    sync_ms: tuple[int, ...] = (1, 1, 1)
    clock_rates: tuple[float, ...] = (1.0, 1.0, 1.0)
    duplication: float = 0.0
    in_order: bool = True
    noticed_ms: int = 1_000  # how long a cut goes unnoticed; until then, requests wait instead of failing at once


class World(Generic[Kind]):
    """The parts that every simulated cluster has. Its `nodes` are numbered from 1."""

    seed: int
    loop: VirtualLoop
    weather: Weather
    network: Network
    nodes: dict[int, Kind]

    def on_message(self, message: AnyMessage) -> None:
        """Observe a message as it is sent, whether or not it will arrive."""


class Machine:
    """A simulated machine, whose disk and clock survive the crash of its node.

    `replicas` is set while the node runs, and the node's code runs in `context`. `life` counts the runs that have ended.
    """

    def __init__(self, world: World[Any], node_id: int) -> None:
        self.world = world
        self.node_id = node_id
        self.context = contextvars.copy_context()
        self.context.run(OWNER.set, node_id)
        self.machine_clock = LoopClock(world.loop, world.weather.clock_rates[node_id - 1])
        self.store = SlowStore(self._sync_delay_ms)
        self.replicas: MultiRaft | None = None
        self.running: asyncio.Task[None] | None = None
        self.tasks: dict[asyncio.Task[Any], None] = {}  # the requests in flight
        self.life = 0
        self.stalled_ms = 0  # added to the next fsync
        self._rng = random.Random(f"disk {world.seed} {node_id}")

    def _sync_delay_ms(self) -> int:
        stalled_ms, self.stalled_ms = self.stalled_ms, 0
        slowest = 1 if self.world.network.is_calm else self.world.weather.sync_ms[self.node_id - 1]
        return stalled_ms + (self._rng.randint(0, slowest) if self._rng.random() < 0.3 else min(slowest, 1))

    def peers(self) -> _Peers:
        return _Peers(self, self.life)

    async def crash(self, keep_bytes_fraction: float = 0.0) -> None:
        """Cut the power. Only the first `keep_bytes_fraction` of the unsynced writes survives."""
        assert self.running is not None
        self.life += 1
        self.store = self.store.crash(keep_bytes_fraction)
        replicas, self.replicas = self.replicas, None
        self.world.loop.resume(self.node_id)
        tasks = [*self.tasks, self.running]
        self.tasks.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if replicas is not None:
            replicas.abort()
        await self.world.network.end_snapshots(self.node_id)
        self.running = None

    def member(self, group: int) -> Replica:
        assert self.replicas is not None
        return self.replicas._replicas[group]

    def rows(self, family: str, group: int) -> list[tuple[bytes, bytes]]:
        prefix = keys.group_prefix(group)
        return self.store.scan(family, prefix, keys.prefix_end(prefix), 1 << 30)

    def state_rows(self, group: int) -> list[tuple[bytes, bytes]]:
        return [row for family in keys.STATE_FAMILIES for row in self.rows(family, group)]

    def digest(self, group: int) -> int:
        """Return a checksum of all the state that the group's replicas must agree on."""
        digest = crc32(repr(self.member(group).state).encode())
        for key, value in self.state_rows(group):
            digest = crc32(value, crc32(key, digest))
        return digest


class SlowStore(MemoryStore):
    """An in-memory store whose syncs take time. They run one at a time, and each covers only the writes made before it began."""

    def __init__(self, delay_ms: Callable[[], int]) -> None:
        super().__init__(fatal=_fatal)
        self._delay_ms = delay_ms
        self._began_at_s = 0.0
        self.extra_delay_ms = 0  # makes the disk sick, which `sync_pending_ms` then shows
        self.on_sync_s: Callable[[float], None] = lambda _seconds: None
        self._waiters: list[asyncio.Future[None]] = []
        self._is_syncing = False

    async def sync(self) -> None:
        self.check_open()
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(future)
        if not self._is_syncing:
            self._begin()
        await future

    def sync_pending_ms(self) -> float:
        return (asyncio.get_running_loop().time() - self._began_at_s) * 1_000 if self._is_syncing and self.extra_delay_ms else 0.0

    def _begin(self) -> None:
        self._is_syncing, self._began_at_s = True, asyncio.get_running_loop().time()
        waiters, self._waiters = self._waiters, []
        self.on_sync_s(delay_s := (self._delay_ms() + self.extra_delay_ms) / 1_000)
        asyncio.get_running_loop().call_later(delay_s, self._finish, len(self._unsynced), waiters)

    def _finish(self, covered: int, waiters: Sequence[asyncio.Future[None]]) -> None:
        if self._closed:
            return
        for batch in self._unsynced[:covered]:
            _apply(self._synced, batch)
        del self._unsynced[:covered]
        self._is_syncing = False
        for future in waiters:
            if not future.done():
                future.set_result(None)
        if self._waiters:
            self._begin()

    def durable(self, family: str) -> SortedRows:
        """Return the rows of a column family that would survive a crash."""
        return self._synced[family]

    def crash(self, keep_bytes_fraction: float = 0.0) -> SlowStore:
        left = super().crash(keep_bytes_fraction)
        after = SlowStore(self._delay_ms)
        after._families, after._synced = left._families, left._synced
        after.files.held = left.files.held
        return after


def _fatal(message: str) -> Any:
    raise ClusterBroken("store_failed", message=message)


class Network:
    """Loses, duplicates, delays and reorders messages, and cuts links in one or both directions. Snapshots travel separately."""

    def __init__(self, world: World[Any]) -> None:
        self._world = world
        self._loop = world.loop
        self._rng = random.Random(f"network {world.seed}")
        self._cut: dict[tuple[int, int], int] = {}  # when each link was cut, in microseconds
        self._held: list[tuple[int, int, list[bytes]]] = []
        self._last_us: dict[tuple[int, int], int] = {}
        self.is_calm = False
        self._snapshots: dict[asyncio.Task[None], tuple[int, int]] = {}

    def is_open(self, sender: int, to: int) -> bool:
        return (sender, to) not in self._cut

    def cut(self, sender: int, to: int) -> None:
        self._cut.setdefault((sender, to), self._loop.time_us())

    def cut_all(self, links: Iterable[tuple[int, int]]) -> None:
        for link in sorted(links):
            self.cut(*link)

    def isolate(self, node: int) -> None:
        self.cut_all(link for other in self._world.nodes if other != node for link in ((node, other), (other, node)))

    def heal(self) -> None:
        self._cut.clear()
        held, self._held = self._held, []
        for sender, to, data in held:
            self._post(sender, to, data)

    def cuts(self) -> list[tuple[int, int]]:
        return sorted(self._cut)

    def _delay_us(self) -> int:
        most_us = 1_000 if self.is_calm else self._world.weather.delay_ms * 1_000
        return self._rng.randint(50, most_us) if most_us else 0

    def _is_lost(self) -> bool:
        return not self.is_calm and self._rng.random() < self._world.weather.loss

    def _at(self, when_us: int, to: int, call: Callable[[], object]) -> None:
        context = self._world.nodes[to].context
        if when_us > self._loop.time_us():
            self._loop.call_at(when_us / 1_000_000, call, context=context)
        else:
            self._loop.call_soon(call, context=context)

    # Messages.

    def send(self, sender: int, to: int, messages: Sequence[tuple[int, AnyMessage]]) -> None:
        for group, message in messages:
            assert (message.group, message.sender, message.to) == (group, sender, to)
            for part in without_pulses(message):
                self._world.on_message(part)
        data = [encode_message(message) for _, message in messages]
        if not self.is_open(sender, to):
            if self._world.weather.holds_cut:
                self._held.append((sender, to, data))
        elif not self._is_lost():
            self._post(sender, to, data)
            if (duplication := self._world.weather.duplication) and not self.is_calm and self._rng.random() < duplication:
                self._post(sender, to, data)

    def _post(self, sender: int, to: int, data: list[bytes]) -> None:
        delay_us = self._delay_us()
        when_us = self._loop.time_us() + delay_us
        if delay_us and self._world.weather.in_order:  # timers due at the same time may run in any order
            when_us = self._last_us[sender, to] = max(when_us, self._last_us.get((sender, to), 0) + 1)
        self._at(when_us, to, partial(self._deliver, sender, to, data))

    def _deliver(self, sender: int, to: int, data: Sequence[bytes]) -> None:
        replicas = self._world.nodes[to].replicas
        if replicas is not None:
            messages = [decode_message(item) for item in data]
            replicas.on_messages(sender, [(message.group, message) for message in messages])

    # Snapshots.

    def send_snapshot(self, sender: int, to: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> asyncio.Future[bool]:
        sent: asyncio.Future[bool] = self._loop.create_future()
        context = self._world.nodes[to].context
        task = self._loop.create_task(self._move(sender, to, group, snapshot_id, chunks, sent), context=context)
        self._snapshots[task] = (sender, to)
        task.add_done_callback(lambda task: self._snapshots.pop(task, None))
        return sent

    async def _move(
        self, sender: int, to: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes], sent: asyncio.Future[bool]
    ) -> None:
        installed = False
        try:
            replicas = self._world.nodes[to].replicas
            if replicas is not None:
                installed = await replicas.take_snapshot(sender, group, snapshot_id, self._arriving(sender, to, chunks))
                installed = installed and self.is_open(to, sender) and not self._is_lost()
        except StoreFailed:
            pass  # the sender or the receiver crashed
        finally:
            self._at(self._loop.time_us() + 1_000, sender, lambda: None if sent.done() else sent.set_result(installed))

    async def _arriving(self, sender: int, to: int, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for chunk in chunks:
            await asyncio.sleep(self._delay_us() / 1_000_000)
            if not self.is_open(sender, to) or self._is_lost():
                return
            yield chunk

    async def end_snapshots(self, node: int) -> None:
        tasks = [task for task, ends in self._snapshots.items() if node in ends]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@dataclass(slots=True)
class _Peers:
    """Sends Raft messages for one run of a node. Messages sent after that run has crashed are dropped."""

    node: Machine
    life: int

    def send(self, node: int, messages: Sequence[tuple[int, AnyMessage]]) -> None:
        if self.node.life == self.life:
            self.node.world.network.send(self.node.node_id, node, messages)

    def send_snapshot(self, node: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> asyncio.Future[bool]:
        return self.node.world.network.send_snapshot(self.node.node_id, node, group, snapshot_id, chunks)

    def is_connected(self, node: int) -> bool:
        world = self.node.world
        return node in world.nodes and world.nodes[node].replicas is not None and world.network.is_open(self.node.node_id, node)
