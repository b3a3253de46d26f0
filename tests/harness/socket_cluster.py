"""A cluster of complete nodes, each built by `open_node` and using the real transport on its own address.

Use it in tests marked `virtual_time`, and call `in_memory` first, so that disks are in memory and clocks follow the loop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

import pytest

from tests.harness.http import call, open_api
from tests.harness.links import free_ports
from tests.harness.virtual_loop import LoopClock
from wheelsched.api.codec.job_history import archive_line
from wheelsched.cluster.membership.admin import ClusterStatusReport, MemberView
from wheelsched.core.errors import NotFound, Unavailable
from wheelsched.core.ids import format_job_id
from wheelsched.core.settings import AuthSettings, ClusterSettings, NodeAddress, NodeSettings, SchedulerSettings, Settings, StoreSettings
from wheelsched.model.commands import Create
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.node import Node, build, open_node
from wheelsched.store.memory import MemoryStore

GROUPS = 4


class Disks:
    """In-memory disks, because virtual time does not wait for real I/O. Only the disks of the nodes named in `kept` survive a restart."""

    def __init__(self) -> None:
        self.kept: dict[str, MemoryStore | None] = {}

    def open(self, settings: Settings, _metrics: object = None) -> MemoryStore:
        name = settings.node.id
        before = self.kept.get(name)
        # Killing a process loses none of its writes, even those that were not synced.
        store = MemoryStore() if before is None else before.crash(1.0)
        if name in self.kept:
            self.kept[name] = store
        return store


def in_memory(monkeypatch: pytest.MonkeyPatch) -> Disks:
    """Give the nodes that this test opens in-memory disks, and clocks that follow the loop."""
    disks = Disks()
    monkeypatch.setattr(build, "open_real_clock", lambda _settings: LoopClock())
    monkeypatch.setattr(build, "open_store", disks.open)
    return disks


class SocketCluster:
    def __init__(self, names: Sequence[str], auth: AuthSettings | None = None, canary_interval_s: float = 0) -> None:
        self._scheduler = SchedulerSettings(canary_interval_s=canary_interval_s)
        self._auth = auth or AuthSettings()
        self.ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.places: dict[str, tuple[str, str]] = {}  # the zone and machine with which a node starts next
        self.format_max = 0
        self.poll_s = 0.05  # how often `wait` collects a view, which is most of the cost of a long wait
        self.nodes: dict[str, Node] = {}
        self.running: dict[str, asyncio.Task[None]] = {}

    def settings(self, name: str, names: Sequence[str]) -> Settings:
        nodes = tuple(NodeAddress(id=each, http=f"127.0.0.1:{self.ports[each]}", peer=f"127.0.0.1:{self.ports[each]}") for each in names)
        cluster = ClusterSettings(nodes=nodes, group_count=GROUPS, format_max=self.format_max)
        zone, machine = self.places.get(name, ("", ""))
        node = NodeSettings(id=name, zone=zone, machine=machine)
        return Settings(cluster=cluster, node=node, store=StoreSettings(kind="memory"), auth=self._auth, scheduler=self._scheduler)

    async def add(self, name: str, *, standby: bool = False, through: str = "n1") -> Node:
        """Add a node through the API, and start it empty."""
        address = f"127.0.0.1:{self.ports[name]}"
        body = {"id": name, "http": address, "peer": address} | ({"standby": True} if standby else {})
        await call(self.nodes[through], "POST", "/v1/cluster/nodes", body)
        return await self.start(name, [*self.nodes, name])

    async def start(self, name: str, names: Sequence[str]) -> Node:
        node = self.nodes[name] = await open_node(self.settings(name, names), archive_line=archive_line)
        open_api(node)
        self.running[name] = asyncio.create_task(node.run(), name=name)
        return node

    async def stop(self, name: str) -> None:
        self.nodes.pop(name).stop()
        await self.running.pop(name)

    async def kill(self, name: str) -> None:
        network = self.nodes.pop(name).network
        assert network is not None and network.transport is not None
        tasks = (self.running.pop(name), network.transport)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def view(self, name: str = "n1") -> ClusterStatusReport:
        cluster = self.nodes[name].cluster
        assert cluster is not None
        return await cluster.view()

    async def wait(self, until: Callable[[ClusterStatusReport], bool], name: str = "n1") -> ClusterStatusReport:
        view: ClusterStatusReport | None = None
        try:
            async with asyncio.timeout(60):
                while True:
                    for task in self.running.values():
                        if task.done():
                            task.result()
                    with contextlib.suppress(Unavailable):
                        view = await self.view(name)
                        if until(view):
                            return view
                    await asyncio.sleep(self.poll_s)
        except TimeoutError:
            raise AssertionError(f"never: {view}") from None


def member(view: ClusterStatusReport, name: str) -> MemberView:
    return next(member for member in view.members if member.name == name)


def is_settled(view: ClusterStatusReport) -> bool:
    return all(group.leader is not None and group.change is None and not group.transfer_to for group in view.groups)


@contextlib.asynccontextmanager
async def cluster_of(
    *names: str,
    spare: Sequence[str] = (),
    auth: AuthSettings | None = None,
    canary_interval_s: float = 0,
    places: Mapping[str, tuple[str, str]] | None = None,
) -> AsyncIterator[SocketCluster]:
    cluster = SocketCluster((*names, *spare), auth, canary_interval_s)
    cluster.places = dict(places or {})
    try:
        await asyncio.gather(*(cluster.start(name, names) for name in names))
        await cluster.wait(
            lambda view: is_settled(view) and len(view.members) == len(names) and all(m.is_up for m in view.members), names[0]
        )
        yield cluster
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


async def metrics_of(node: Node) -> dict[str, float]:
    """Return the node's samples that have no labels, by name without the prefix."""
    lines = (line.split() for line in (await node.metrics.render()).decode().splitlines() if "{" not in line and line[:1] != "#")
    return {name.removeprefix("wheelsched_"): float(value) for name, value in lines}


async def create(node: Node, count: int) -> list[Any]:
    spec = encode_spec(JobSpec())
    replies = await node.propose_many([Create(node.new_job_id(), "default", "q", 1, -1, 3_600_000, 0, 0, spec, b"1") for _ in range(count)])
    assert not any(reply.refusal for reply in replies)
    return [reply.state.job_id for reply in replies if reply.state is not None]


async def all_there(node: Node, jobs: Sequence[bytes]) -> bool:
    for job in jobs:
        try:
            await call(node, "GET", f"/v1/jobs/{format_job_id(job)}")
        except NotFound:
            return False
    return True
