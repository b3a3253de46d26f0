"""An active and a standby region on a `VirtualLoop`. The nodes are real, except for their disks, clocks and sockets.

Nodes named `n…` are the founders, and nodes named `s…` are added as standby nodes. A killed node loses power, so it may lose unsynced
writes. Logs are short and checksum windows small, so that snapshots and checksum comparisons happen within a few seconds.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import pytest

from tests.harness.http import call, open_api
from tests.harness.virtual_cluster import Down, Gone
from tests.harness.virtual_links import VirtualLinks
from tests.harness.virtual_loop import OWNER, LoopClock, running_loop
from tests.harness.world import SlowStore, ensure
from wheelsched.cluster.membership.identity import LocalIdentityStore
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.core.errors import Unavailable
from wheelsched.core.settings import ClusterSettings, NodeAddress, NodeSettings, SchedulerSettings, Settings, StoreSettings
from wheelsched.model.formats import offered_format
from wheelsched.node import Node, build, open_node, vitals
from wheelsched.runtime.metrics import Metrics
from wheelsched.store import StoreError

_SMALL_LOGS: Final = {"compact_entries": 10, "keep_entries": 12, "digest_window": 8, "small_snapshot_rows": 20, "copy_rows": 10}


class VirtualRegions:
    """See `open_regions`. `nodes` has the nodes that are up, and `ended` has the reason for each node that exited by itself."""

    def __init__(
        self, patch: pytest.MonkeyPatch, names: Sequence[str], *, seed: int, group_count: int, replication_factor: int, lag_max_s: int
    ) -> None:
        self.loop = running_loop()
        self.rng = random.Random(f"regions {seed}")
        self.clock = LoopClock()
        self.number = {name: number for number, name in enumerate(names, 1)}
        self.founders = [name for name in names if name.startswith("n")][:replication_factor]
        self.links = VirtualLinks(self.loop, self._delay_s)
        self.nodes: dict[str, Node] = {}
        self.ended: dict[str, str] = {}
        self.disks = {name: self._new_disk() for name in names}
        self._cluster = partial(
            ClusterSettings, group_count=group_count, replication_factor=replication_factor, standby_lag_max_s=lag_max_s
        )
        self._joined: set[str] = set()
        self._lives: dict[str, asyncio.Task[None]] = {}
        self._tasks: dict[int, dict[asyncio.Task[Any], None]] = {number: {} for number in (0, *self.number.values())}
        self.loop.set_task_factory(self._new_task)
        seeded = SimpleNamespace(Random=random.Random, SystemRandom=lambda: random.Random(self.rng.random()))
        patch.setattr(build, "random", seeded)
        patch.setattr(build, "open_real_clock", lambda _settings: self.clock)
        patch.setattr(build, "open_store", self._open_store)
        patch.setattr(vitals, "process_time", lambda: 0.0)  # work takes no virtual time
        patch.setattr(build, "RaftReplicaSettings", partial(RaftReplicaSettings, tick_ms=100, leave_ms=1_000, **_SMALL_LOGS))

    def _open_store(self, settings: Settings, metrics: Metrics) -> SlowStore:
        disk = self.disks[settings.node.id]
        disk.on_sync_s = metrics.fsync.observe
        return disk

    def _new_disk(self) -> SlowStore:
        return SlowStore(lambda: self.rng.randint(1, 4))

    def _delay_s(self, sender: int, receiver: int) -> float:
        names = list(self.number)
        return self.rng.uniform(0.0002, 0.002) + (0.04 if names[sender - 1][0] != names[receiver - 1][0] else 0)

    def _new_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        """Create a task, and remember whose it is, so that killing a node ends all of its tasks."""
        task = asyncio.Task(coroutine, loop=loop, **options)
        context = options.get("context")
        owned = self._tasks[OWNER.get() if context is None else context.get(OWNER, 0)]
        owned[task] = None
        task.add_done_callback(owned.pop)
        return task

    def _context(self, name: str) -> contextvars.Context:
        context = contextvars.copy_context()
        context.run(OWNER.set, self.number[name])
        return context

    def name_of_running(self) -> str:
        """Return the name of the node whose code is running."""
        return list(self.number)[OWNER.get() - 1]

    def address(self, name: str) -> NodeAddress:
        return NodeAddress(id=name, http=f"127.0.0.1:{8000 + self.number[name]}", peer=f"127.0.0.1:{7000 + self.number[name]}")

    # Processes.

    def launch(self, name: str) -> None:
        """Start a node's process without waiting for it."""
        self.ended.pop(name, None)
        self._lives[name] = self.loop.create_task(self._live(name), name=name, context=self._context(name))

    async def start(self, *names: str) -> None:
        """Start nodes, and wait until each is up or has refused to start."""
        for name in names:
            self.launch(name)
        await self.until(lambda: all(name in self.nodes or name in self.ended for name in names), "nodes_start")

    def settings(self, name: str) -> Settings:
        """Return the settings with which a node would start now."""
        listed = self.number if name in self._joined else self.founders
        return Settings(
            cluster=self._cluster(nodes=tuple(map(self.address, listed))),
            node=NodeSettings(id=name),
            store=StoreSettings(kind="memory"),
            scheduler=SchedulerSettings(canary_interval_s=0),
        )

    async def _live(self, name: str) -> None:
        try:
            node = await open_node(self.settings(name))
            open_api(node)
            self.nodes[name] = node
            await node.run()
            reason = node.removed
        except StoreError as error:
            reason = str(error)
        except Exception as error:
            if self._lives.get(name) is asyncio.current_task():
                self.loop.failures.append(error)
            return
        if self._lives.get(name) is asyncio.current_task():
            self.nodes.pop(name, None)
            self.disks[name] = self.disks[name].crash(0.0 if reason else 1.0)
            self.ended[name] = reason

    def kill_now(self, name: str) -> None:
        """Cut a node's power at this very moment. Its own code may call this."""
        self.nodes.pop(name, None)
        self._lives.pop(name, None)
        self.disks[name] = self.disks[name].crash(self.rng.choice((0.0, 0.5, 1.0)))
        for task in list(self._tasks[self.number[name]]):
            task.cancel()

    async def kill(self, *names: str) -> None:
        for name in names:
            self.kill_now(name)
        await self.wait_dead(*names)

    async def wait_dead(self, *names: str) -> None:
        await self.until(lambda: not any(self._tasks[self.number[name]] for name in names), "killed_nodes_end")

    def is_launched(self, name: str) -> bool:
        return name in self._lives and not self._lives[name].done()

    def identity(self, name: str) -> LocalIdentityStore:
        """Return the identity that is on a node's disk."""
        identity = LocalIdentityStore.load(self.disks[name])
        assert identity is not None
        return identity

    def wipe(self, name: str) -> None:
        self.disks[name] = self._new_disk()

    def cut(self, some: Iterable[str], others: Iterable[str]) -> None:
        self.links.cut(map(self.number.__getitem__, some), map(self.number.__getitem__, others))

    # Requests.

    async def call(self, name: str, method: str, path: str, body: Any = None, **headers: str) -> Any:
        """Return a node's response. Raise its error, `Down` if the node is not up, or `Gone` if it dies meanwhile."""
        return await self.run_on(name, lambda node: call(node, method, path, body, **headers))

    async def run_on(self, name: str, work: Callable[[Node], Coroutine[Any, Any, Any]]) -> Any:
        """Run `work` as a task of a node, with the errors of `call`."""
        node = self.nodes.get(name)
        if node is None:
            raise Down(name)
        task = self.loop.create_task(work(node), context=self._context(name))
        await asyncio.wait({task})
        if task.cancelled() or (task.exception() is not None and self.nodes.get(name) is not node):
            raise Gone(name)
        return task.result()

    async def add(self, name: str, *, at: str, standby: bool) -> None:
        """Add a node through the node `at`, and launch it."""
        address = self.address(name)
        await self.call(at, "POST", "/v1/cluster/nodes", {"id": name, "http": address.http, "peer": address.peer, "standby": standby})
        self._joined.add(name)
        self.launch(name)

    def check_failures(self) -> None:
        """Raise the first exception that has ended a node. A killed node's code finds its store closed, which is no failure."""
        for failure in self.loop.failures:
            if not isinstance(failure, StoreError):
                raise failure

    async def until(self, condition: Callable[[], object], name: str, *, within_s: float = 60) -> None:
        """Wait until the condition holds. If it never does, fail with the invariant `name`."""
        until_s = self.loop.time() + within_s
        while not condition():
            self.check_failures()
            ensure(self.loop.time() < until_s, name, up=sorted(self.nodes), ended=self.ended)
            await asyncio.sleep(0.02)

    async def settle(self, at: str, condition: Callable[[Any], object] = lambda _cluster: True) -> Any:
        """Wait until every group is led, no replica is being moved and the condition holds, and return `/v1/cluster`."""
        until_s, cluster = self.loop.time() + 60, None
        while True:
            self.check_failures()
            with suppress(Unavailable):
                cluster = await self.call(at, "GET", "/v1/cluster")
                is_led = all(group["leader"] and group["format"] == offered_format(self.settings(at)) for group in cluster["groups"])
                has_joined = all(node["state"] == "active" for node in cluster["nodes"])
                if is_led and has_joined and cluster["settled"] and not cluster["promoting"] and condition(cluster):
                    return cluster
            ensure(self.loop.time() < until_s, "the_cluster_settles", cluster=cluster, ended=self.ended)
            await asyncio.sleep(0.25)


@asynccontextmanager
async def open_regions(
    *, active: int = 3, standby: int = 3, spare: Sequence[str] = (), seed: int = 0, group_count: int = 2, lag_max_s: int = 0
) -> AsyncIterator[VirtualRegions]:
    """Run a settled cluster of the nodes n1, n2… and s1, s2…, which are 80 ms apart. The nodes in `spare` can be added later."""
    standby_names = [f"s{number}" for number in range(1, standby + 1)]
    names = [*(f"n{number}" for number in range(1, active + 1)), *standby_names, *spare]
    with pytest.MonkeyPatch.context() as patch:
        regions = VirtualRegions(patch, names, seed=seed, group_count=group_count, replication_factor=active, lag_max_s=lag_max_s)
        try:
            await regions.start(*regions.founders)
            await regions.settle("n1")
            for name in standby_names:
                await regions.add(name, at="n1", standby=True)
            await regions.settle("n1")
            yield regions
            regions.check_failures()
        finally:
            failures = list(regions.loop.failures)
            regions.loop.failures.clear()
            with suppress(Exception):
                await regions.kill(*names)
            regions.loop.failures[:] = [failure for failure in failures if not isinstance(failure, StoreError)]
            regions.loop.set_task_factory(None)
