"""Builders for tests of backups: a node with a job of each kind, and nodes that start on what was restored."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.harness.cluster import TestCluster
from tests.harness.node import START_MS, DirectNode, make_settings, open_test_node
from wheelsched.services.backup import BackupManifest, fill_group
from wheelsched.services.backup.restore_data_dirs import check_backup, fill_node
from wheelsched.store.memory import MemoryStore
from wheelsched.store.object_store import ObjectStore


async def back_up(node: DirectNode, folder: Path) -> BackupManifest:
    record = await node.node.backups.take(str(folder))
    assert record.manifest is not None
    return record.manifest


@asynccontextmanager
async def restored_node(
    folder: Path,
    *,
    now_ms: int = START_MS,
    hold: bool = False,
    settle: bool = True,
    serve: bool = False,
    settings: dict[str, Any] | None = None,
) -> AsyncIterator[DirectNode]:
    """A node that is alone, made from a backup."""
    node = DirectNode(seed=99, start_ms=now_ms, serve=serve, settings=settings)
    manifest = check_backup(folder, node.settings)
    fill_node(node.store, folder, manifest, node.settings, hold=hold)
    await node.store.sync()
    await node.open(settle=settle)
    try:
        yield node
    finally:
        await node.close()


@asynccontextmanager
async def restored_cluster(folder: Path, count: int = 3, *, hold: bool = False) -> AsyncIterator[TestCluster]:
    """Nodes that hold all groups each, made from a backup."""
    cluster = TestCluster(count, seed=99, settings={})
    manifest = check_backup(folder, cluster.settings)
    for node in cluster.nodes.values():
        for entry in manifest.groups:
            fill_group(node.store, folder, entry, hold=bytes.fromhex(manifest.id) if hold else b"")
        await node.store.sync()
        await node.start()
    try:
        async with asyncio.timeout(30):
            while any(cluster.leader_of(group) is None for group in range(manifest.group_count)):  # noqa: ASYNC110  # in several nodes
                await asyncio.sleep(0.02)
        if not hold:
            await cluster.wait_led()
        yield cluster
    finally:
        await cluster.close()


def state_rows(store: MemoryStore, family: str) -> dict[bytes, bytes]:
    return dict(store.scan(family, b"", b"", 1_000_000))


def settings_of(**sections: Any) -> Any:
    return make_settings(sections)


@asynccontextmanager
async def backed_up(url, **settings):
    async with open_test_node(settings={"backups": {"url": url}, "cluster": {"group_count": 2}, **settings}) as node:
        await wait_current(node)
        yield node


async def wait_for(node, holds):
    async with asyncio.timeout(30):
        while not holds(reports := await node.node.continuous_backups.reports()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return reports


async def wait_current(node):
    """Let a second pass, and wait until the backup has reached the present."""
    await node.advance(s=1)
    await wait_for(node, lambda reports: all(report.until_ms == node.clock.wall_ms() for report in reports))


def upload_without_threads(monkeypatch):
    """Make requests to object stores block, so that none is still under way once its node has stopped."""

    async def call(store, request, **_):
        await asyncio.sleep(0)
        return request(store._open())

    monkeypatch.setattr(ObjectStore, "_call", call)
