"""What the API and the commands say while no job can start: during a restore's hold, and without a quorum."""

import asyncio

import pytest

from tests.harness import http
from tests.harness.callers import ADMIN
from tests.harness.socket_cluster import cluster_of, in_memory
from tests.harness.virtual_loop import LoopClock
from wheelsched.api import serve
from wheelsched.client import AsyncClient
from wheelsched.core.errors import Unavailable
from wheelsched.model import keys
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow


async def test_a_hold_is_the_only_reason_given_for_a_backlog(call, tmp_path, monkeypatch):
    (tmp_path / "admin").write_text(ADMIN)
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}}
    async with open_test_node(serve=True, settings=settings) as node, AsyncClient(node.url, token=ADMIN) as admin:

        async def run(token, *words):
            monkeypatch.setenv("WHEELSCHED_TOKEN", token)
            return (await asyncio.to_thread(call, *words, "--url", node.url))[1]

        await admin.jobs.create_many([{"queue": "mail"}, {"queue": "unserved"}])
        limited = await admin.tokens.create("bob", scopes=["read"], queues=["mail"])
        await node.advance(s=1)
        node.node.store.write({keys.META: {keys.HOLD_KEY: b"\x01"}})
        node.node.on_replaced(keys.META_GROUP)
        await node.advance(s=120)
        assert not await admin.claim("mail", wait_s=0)

        assert [list(queue.trouble) for queue in await admin.queues.list()] == [["held"], ["held"]]
        assert "  1 problem\n" in await run(ADMIN, "top")
        assert "held" in (report := await run(ADMIN, "check")) and "mail" not in report
        assert "held" in (report := await run(limited.token, "check")) and "late" not in report


async def test_without_a_quorum_top_counts_nothing_and_errors_name_the_meta_group(call, monkeypatch):
    in_memory(monkeypatch)
    clock = LoopClock()
    monkeypatch.setattr("wheelsched.node.build.open_real_clock", lambda _settings: clock)
    async with cluster_of("n1", "n2", "n3") as cluster:
        node = cluster.nodes["n1"]
        await http.call(node, "POST", "/v1/jobs", {"queue": "mail"})
        for name in ("n2", "n3"):
            await cluster.kill(name)
        while any(node.leaders.leader_of(group) for group in (*range(node.group_count), keys.META_GROUP)):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        monkeypatch.setattr("wheelsched.cluster.routing.router.PATIENCE_S", 0.1)
        assert (await http.call(node, "GET", "/v1/session"))["trouble"] == ["no-leader"]
        with pytest.raises(Unavailable, match="the meta group has no leader"):
            await http.call(node, "POST", "/v1/queues/mail:pause")
        server = await serve(node, host="127.0.0.1", port=0)
        try:
            for options in ((), ("--all-tenants",)):
                _, out, _ = await asyncio.to_thread(call, "top", *options, "--url", f"http://127.0.0.1:{server.port}")
                assert "the numbers of jobs are unknown" in out and "0 ready" not in out
        finally:
            await server.close()
