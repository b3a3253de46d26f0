"""A node that learns the tokens and tenants from a snapshot never rejects a valid one, however long the snapshot's fsync takes."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from tests.harness.callers import ADMIN
from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.core.errors import Unavailable
from wheelsched.core.settings import AuthSettings
from wheelsched.node import build

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("fsync_s", [0.02, 0.4])
@pytest.mark.parametrize("small_snapshot_rows", [2_000, 0], ids=["one batch", "slices"])
@pytest.mark.parametrize("learned", ["token", "tenant"])
async def test_a_joining_node_either_serves_a_request_or_asks_for_a_retry(tmp_path, monkeypatch, learned, small_snapshot_rows, fsync_s):
    in_memory(monkeypatch)
    monkeypatch.setattr(build, "RaftReplicaSettings", partial(build.RaftReplicaSettings, small_snapshot_rows=small_snapshot_rows))
    (file := tmp_path / "admin-token").write_text(ADMIN)
    async with cluster_of("n1", "n2", "n3", spare=["n4"], auth=AuthSettings(mode="token", admin_token_file=str(file))) as cluster:
        as_admin = partial(call, cluster.nodes["n1"], Authorization=f"Bearer {ADMIN}")
        await as_admin("PUT", "/v1/tenants/acme")
        created = await as_admin("POST", "/v1/tokens", {"name": "shop", "scopes": ["read"], "tenant": "acme"})
        token = created["token"] if learned == "token" else ADMIN
        address = f"127.0.0.1:{cluster.ports['n4']}"
        await as_admin("POST", "/v1/cluster/nodes", {"id": "n4", "http": address, "peer": address})
        node = await cluster.start("n4", list(cluster.ports))
        sync = node.store.sync

        async def slow_sync():
            await asyncio.sleep(fsync_s)
            await sync()

        monkeypatch.setattr(node.store, "sync", slow_sync)
        assert "acme" not in node.access.tenants()
        async with asyncio.timeout(60):
            while True:
                with suppress(Unavailable):
                    page = await call(node, "GET", "/v1/jobs", Authorization=f"Bearer {token}", Wheelsched_Tenant="acme")
                    break
                await asyncio.sleep(0.005)
        assert page["jobs"] == []
