"""Tokens and tenants by the SDK and by commands, against a node that checks them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
import pytest_asyncio

from tests.harness.commands import Call
from tests.harness.serving import ServedNode, serving
from wheelsched.client import AsyncClient, Client
from wheelsched.core.errors import Forbidden, NotFound, Unauthenticated
from wheelsched.core.tokens import new_token

FAR = datetime(2030, 1, 1, tzinfo=UTC)


@pytest_asyncio.fixture
async def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """Of a node; the environment has its admin token."""
    file = tmp_path / "admin-token"
    file.write_text(new_token())
    monkeypatch.setenv("WHEELSCHED_TOKEN_FILE", str(file))
    async with serving(ServedNode({"auth": {"mode": "token", "admin_token_file": str(file)}})) as api:
        yield f"http://127.0.0.1:{api.server.port}"


async def test_a_token_lives_from_its_making_to_its_end(url: str) -> None:
    async with AsyncClient(url, tenant="acme") as admin:
        await admin.tenants.put("acme")
        made = await admin.tokens.create("shop", scopes=["produce"], queues=["mail*"], expires_at=FAR)
        assert (made.name, made.tenant, made.scopes, made.queues, made.expires_at) == ("shop", "acme", ("produce",), ("mail*",), FAR)
        assert made.token not in repr(made)
        async with AsyncClient(url, token=made.token) as shop:
            await shop.jobs.create("mail")
            with pytest.raises(Forbidden):
                await shop.queues.list()
            fresh = await admin.tokens.rotate(made.token_id, overlap_s=0)
            with pytest.raises(Unauthenticated):
                await shop.jobs.create("mail")
        async with AsyncClient(url, token=fresh.token) as shop:
            await shop.jobs.create("mail")
        assert fresh.token_id in [token.token_id for token in await admin.tokens.list()]
        await admin.tokens.revoke(fresh.token_id)
        with pytest.raises(NotFound):
            await admin.tokens.revoke(fresh.token_id)
        everywhere = await admin.tokens.create("operator", scopes=["admin"], tenant=None)
        assert everywhere.tenant is None


async def test_a_tenant_lives_from_its_making_to_its_end(url: str) -> None:
    async with AsyncClient(url) as admin:
        assert (await admin.tenants.put("acme", weight=3)).settings.weight == 3
        assert [tenant.name for tenant in await admin.tenants.list()] == ["acme", "default"]
        assert (await admin.tenants.delete("acme")).deleting
        with pytest.raises(NotFound):
            await admin.tenants.get("nobody")


@pytest.mark.blocking_allowed
async def test_commands_say_the_token_alone_and_its_story_beside(url: str, call: Call) -> None:
    async def run(*arguments: str) -> tuple[int, str, str]:
        return await asyncio.to_thread(call, *arguments, "--url", url)

    assert (await run("tenants", "put", "acme", "--weight", "2"))[0] == 0
    code, out, err = await run("tokens", "create", "shop", "--tenant", "acme", "--scope", "produce", "--scope", "read")
    assert code == 0 and "shop, for tenant acme, scopes produce, read" in err
    token = out.strip()
    client = Client(url, token=token)
    assert (await asyncio.to_thread(client.jobs.create, "mail")).queue == "mail"
    client.close()
    code, out, _ = await run("tokens", "list", "--json")
    (listed,) = json.loads(out)["tokens"]
    assert listed["name"] == "shop" and token not in out
    assert "shop" in (await run("tokens", "list"))[1]
    code, out, err = await run("tokens", "rotate", listed["token_id"], "--overlap", "0")
    assert code == 0 and out.startswith("wst_") and out.strip() != token
    code, out, _ = await run("tokens", "create", "ops", "--cluster", "--scope", "admin", "--json")
    made = json.loads(out)
    assert made["tenant"] is None
    assert (await run("tokens", "revoke", made["token_id"]))[0] == 0
    assert (await run("tokens", "revoke", made["token_id"]))[0] == 3
    assert "acme" in (await run("tenants", "list"))[1]
    assert json.loads((await run("tenants", "get", "acme", "--json"))[1])["name"] == "acme"
    assert (await run("tenants", "delete", "acme", "--yes"))[0] == 0
