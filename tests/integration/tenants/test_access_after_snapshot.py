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

TRANSFERS = {"one batch": {}, "slices": {"small_snapshot_rows": 0, "copy_rows": 2}, "files": {"file_snapshot_bytes_min": 0}}


@pytest.mark.slow
@pytest.mark.parametrize("fsync_s", [0.02, 0.4])
@pytest.mark.parametrize("transfer", TRANSFERS)
@pytest.mark.parametrize("learned", ["token", "tenant"])
@pytest.mark.parametrize("is_new", [True, False], ids=["joining", "lagging"])
async def test_a_node_that_catches_up_serves_a_request_or_asks_for_a_retry(tmp_path, monkeypatch, is_new, learned, transfer, fsync_s):
    in_memory(monkeypatch).kept["n3"] = None
    monkeypatch.setattr(
        build, "RaftReplicaSettings", partial(build.RaftReplicaSettings, compact_entries=8, keep_entries=8, **TRANSFERS[transfer])
    )
    (file := tmp_path / "admin-token").write_text(ADMIN)
    async with cluster_of("n1", "n2", "n3", spare=["n4"], auth=AuthSettings(mode="token", admin_token_file=str(file))) as cluster:
        as_admin = partial(call, cluster.nodes["n1"], Authorization=f"Bearer {ADMIN}")
        if not is_new:
            await cluster.stop("n3")
        await as_admin("PUT", "/v1/tenants/acme")
        created = await as_admin("POST", "/v1/tokens", {"name": "shop", "scopes": ["read"], "tenant": "acme"})
        token = created["token"] if learned == "token" else ADMIN
        if is_new:
            address = f"127.0.0.1:{cluster.ports['n4']}"
            await as_admin("POST", "/v1/cluster/nodes", {"id": "n4", "http": address, "peer": address})
            node = await cluster.start("n4", list(cluster.ports))
        else:
            for number in range(30):  # These push the entries that n3 has missed out of the log.
                await as_admin("PUT", f"/v1/tenants/other-{number}")
                await asyncio.sleep(0.1)
            node = await cluster.start("n3", ["n1", "n2", "n3"])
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
