"""Tokens and tenants on three nodes: known everywhere at once, and gone everywhere within a second."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import ADMIN
from tests.harness.http import call
from tests.harness.socket_cluster import SocketCluster, cluster_of, in_memory
from wheelsched.api.routes import ROUTES
from wheelsched.core.errors import Forbidden, NotFound, Unauthenticated, Unavailable, WheelschedError
from wheelsched.core.settings import AuthSettings
from wheelsched.model.keys import META, META_GROUP, STATE_FAMILIES

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

NAMES = ("n1", "n2", "n3")
ROUNDS = 200


@pytest.fixture(autouse=True)
def _disks(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)


@pytest.fixture
def auth(tmp_path: Path) -> AuthSettings:
    file = tmp_path / "admin-token"
    file.write_text(ADMIN)
    return AuthSettings(mode="token", admin_token_file=str(file))


async def ask(cluster: SocketCluster, name: str, method: str, path: str, body: Any = None, *, token: str = ADMIN, **headers: str) -> Any:
    return await call(cluster.nodes[name], method, path, body, Authorization=f"Bearer {token}", **headers)


async def test_what_was_made_on_one_node_is_known_on_all_at_once(auth: AuthSettings) -> None:
    """Whoever got the answer calls another node in the same turn of the loop, before it heard of anything."""
    async with cluster_of(*NAMES, auth=auth) as cluster:
        for number in range(10):
            for at in NAMES:
                tenant = f"{at}-{number}"
                await ask(cluster, at, "PUT", f"/v1/tenants/{tenant}")
                await asyncio.gather(*(ask(cluster, name, "GET", "/v1/jobs", Wheelsched_Tenant=tenant) for name in NAMES))
                made = await ask(cluster, at, "POST", "/v1/tokens", {"name": "t", "scopes": ["read"], "tenant": tenant})
                await asyncio.gather(*(ask(cluster, name, "GET", "/v1/jobs", token=made["token"]) for name in NAMES))
                for name in NAMES:
                    (token,) = (await ask(cluster, name, "GET", "/v1/tokens", Wheelsched_Tenant=tenant))["tokens"]
                    assert token["token_id"] == made["token_id"]


async def test_a_revoked_token_is_good_nowhere_a_second_later(auth: AuthSettings, capsys: pytest.CaptureFixture[str]) -> None:
    """Callers on all nodes ask without a pause, and workers wait, while the token is revoked on any node."""
    loop = asyncio.get_running_loop()
    worst_s = 0.0
    async with cluster_of(*NAMES, auth=auth) as cluster:
        await ask(cluster, "n1", "PUT", "/v1/tenants/acme")
        for number in range(ROUNDS):
            at = NAMES[number % 3]
            made = await ask(cluster, at, "POST", "/v1/tokens", {"name": "t", "scopes": ["read", "work"], "tenant": "acme"})
            last_s = [0.0]

            async def call_on(name: str, token: str = made["token"], last_s: list[float] = last_s) -> None:
                while True:
                    began_s = loop.time()
                    try:
                        await ask(cluster, name, "GET", "/v1/tenants/acme", token=token)
                    except Unauthenticated:
                        return
                    last_s[0] = max(last_s[0], began_s)
                    await asyncio.sleep(0.003)

            async def wait_on(name: str, token: str = made["token"]) -> None:
                with pytest.raises(Unauthenticated):
                    await ask(cluster, name, "POST", "/v1/queues/mail:claim", {"wait_s": 60}, token=token)

            callers = [asyncio.ensure_future(what(name)) for name in NAMES for what in (call_on, wait_on)]
            await asyncio.sleep(0.01)
            await ask(cluster, NAMES[number // 3 % 3], "DELETE", f"/v1/tokens/{made['token_id']}")
            revoked_s = loop.time()
            await asyncio.gather(*callers)
            worst_s = max(worst_s, last_s[0] - revoked_s)
            assert loop.time() - revoked_s < 1.0, "somebody waited for longer"
    with capsys.disabled():
        print(f" {ROUNDS} rounds, accepted last {worst_s * 1000:.0f} ms after the answer", end="")
    assert worst_s < 1.0


async def test_many_unknown_tokens_are_one_question(auth: AuthSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    """Anybody may send them. Some hang up before they are answered, and the others are answered nevertheless."""
    async with cluster_of(*NAMES, auth=auth) as cluster:
        node = next(node for node in cluster.nodes.values() if not node.replicas.leads(META_GROUP))
        asked = 0
        catch_up = node.access._catch_up

        async def counted() -> None:
            nonlocal asked
            asked += 1
            await asyncio.sleep(0.01)
            await catch_up()

        monkeypatch.setattr(node.access, "_catch_up", counted)
        calls = [asyncio.ensure_future(call(node, "GET", "/v1/jobs", Authorization=f"Bearer wst_{number}")) for number in range(500)]
        await asyncio.sleep(0.005)
        calls[0].cancel()
        for outcome in (await asyncio.gather(*calls, return_exceptions=True))[1:]:
            assert isinstance(outcome, Unauthenticated)
        assert asked <= 3


async def test_without_the_others_what_is_known_stays_in_force(auth: AuthSettings) -> None:
    """And what is not known is not refused for good: nobody can tell."""
    async with cluster_of(*NAMES, auth=auth) as cluster:
        await ask(cluster, "n1", "PUT", "/v1/tenants/acme")
        made = await ask(cluster, "n1", "POST", "/v1/tokens", {"name": "t", "scopes": ["read"], "tenant": "acme"})
        await ask(cluster, "n3", "GET", "/v1/tenants/acme", token=made["token"])
        await cluster.kill("n1")
        await cluster.kill("n2")
        await asyncio.sleep(5)
        reads = next(route for route in ROUTES if route.path == "/v1/jobs" and route.method == "GET")
        caller, tenant = await cluster.nodes["n3"].access.admit(reads, {"Authorization": f"Bearer {made['token']}"})
        assert (caller.name, tenant) == ("t", "acme")
        with pytest.raises(WheelschedError) as refused:
            await ask(cluster, "n3", "GET", "/v1/jobs", token="wst_" + "A" * 43)
        assert refused.value.status == 503
        with pytest.raises(NotFound):
            await ask(cluster, "n3", "GET", "/v1/nothing", token="")


async def test_a_console_cookie_works_on_another_node_without_a_quorum(auth: AuthSettings) -> None:
    async with cluster_of(*NAMES, auth=auth) as cluster:
        made = await ask(cluster, "n1", "POST", "/v1/tokens", {"name": "ada", "scopes": ["read"], "tenant": "default"})
        await call(cluster.nodes["n1"], "POST", "/v1/session", {"token": made["token"]})
        await asyncio.sleep(1)
        await cluster.kill("n1")
        await cluster.kill("n2")
        await asyncio.sleep(30)  # A node that lags behind a working cluster would have stopped serving by now.
        assert (await call(cluster.nodes["n3"], "GET", "/v1/session", Cookie=f"wheelsched={made['token']}"))["name"] == "ada"


async def test_a_tenant_goes_from_all_groups_whoever_leads_them(auth: AuthSettings) -> None:
    """It is deleted while calls make jobs of it on every node, and the leader of the meta group is killed on the way."""
    async with cluster_of(*NAMES, auth=auth) as cluster:
        await ask(cluster, "n1", "PUT", "/v1/tenants/acme")
        made = 0

        async def create_on(name: str) -> None:
            nonlocal made
            while True:
                try:
                    await ask(cluster, name, "POST", "/v1/jobs", {"queue": "mail", "delay_s": 3_600}, Wheelsched_Tenant="acme")
                except NotFound:
                    return
                made += 1
                await asyncio.sleep(0.01)  # or the loop's time would stand still

        creating = [asyncio.ensure_future(create_on(name)) for name in NAMES]
        await asyncio.sleep(1)
        await ask(cluster, "n2", "DELETE", "/v1/tenants/acme")
        await asyncio.gather(*creating)
        assert made > 100
        leader = next(name for name, node in cluster.nodes.items() if node.replicas.leads(META_GROUP))
        await cluster.kill(leader)
        left = [name for name in NAMES if name != leader]
        async with asyncio.timeout(90):
            with suppress(NotFound):
                while True:
                    with suppress(Unavailable):
                        await ask(cluster, left[0], "GET", "/v1/tenants/acme")
                    await asyncio.sleep(1)
        for name in left:
            store = cluster.nodes[name].store
            for family in STATE_FAMILIES:
                found = [key for key, row in store.scan(family, b"", b"", 100_000) if b"acme" in key or b"acme" in row]
                # Who changed what outlives it.
                assert not [key for key in found if family != META or key[2:3] != b"a"], (name, family)


async def test_only_a_token_from_the_admin_file_can_force_a_promotion_at_a_node_that_is_cut_off(auth: AuthSettings) -> None:
    async with cluster_of(*NAMES, spare=["s1"], auth=auth) as cluster:
        address = f"127.0.0.1:{cluster.ports['s1']}"
        await ask(cluster, "n1", "POST", "/v1/cluster/nodes", {"id": "s1", "http": address, "peer": address, "standby": True})
        await cluster.start("s1", [*NAMES, "s1"])
        token = (await ask(cluster, "n1", "POST", "/v1/tokens", {"name": "old", "scopes": ["admin"], "tenant": None}))["token"]
        await cluster.wait(lambda view: view.is_settled and all(member.holds for member in view.members))
        await ask(cluster, "s1", "GET", "/v1/cluster", token=token)
        for name in NAMES:
            await cluster.kill(name)
        with pytest.raises(Forbidden, match=r"auth\.admin_token_file"):
            await ask(cluster, "s1", "POST", "/v1/cluster:promote", {"force": True}, token=token)
        assert (await ask(cluster, "s1", "POST", "/v1/cluster:promote", {"force": True}))["era"] == 1
