"""Tokens and tenants by the SDK and by commands, against a node that checks them."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
import pytest_asyncio

from tests.harness.commands import Call
from tests.harness.pages import ROOT
from tests.harness.serving import ServedNode, serving
from wheelsched.client import AsyncClient, Client
from wheelsched.core.errors import Forbidden, NotFound, Unauthenticated
from wheelsched.core.tokens import new_token
from wheelsched.worker import App, Fatal, Job

pytestmark = pytest.mark.slow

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


async def serve_until(app, url, scopes, finished):
    """Run a worker whose token has these scopes until `finished` returns, and return its result."""
    async with AsyncClient(url) as admin:
        token = (await admin.tokens.create("worker", scopes=scopes)).token
    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        tasks.create_task(app.serve(url=url, token=token))
        result = await finished
        app.stop()
    return result


async def test_a_worker_with_only_the_work_scope_reads_children_and_upstream_results(url):
    app = App()

    @app.task("part")
    async def part(job: Job) -> int:
        return job.payload

    @app.task("report")
    async def report(job: Job) -> int:
        return sum([child.result async for child in job.iterate_children()])

    @app.task("double")
    def double(job: Job) -> int:
        return 2 * job.upstream_blocking("part")

    once = {"max_attempts": 1}
    async with AsyncClient(url) as client:
        parent = await client.jobs.create("report", wait_for_children=True, retry=once)
        for number in (3, 4):
            await client.jobs.create("part", number, parent=parent.job_id)
        await client.jobs.close(parent.job_id)
        flow = await client.jobs.create("flow", 5, tasks={"part": {}, "double": {"after": ["part"], "retry": once}})
        parent, flow = await serve_until(app, url, ["work"], asyncio.gather(client.jobs.wait(parent), client.jobs.wait(flow)))
        assert (parent.result, (await client.jobs.get(flow.tasks["double"].job_id)).result) == (7, 10)


async def test_the_work_scope_is_enough_for_steps_acknowledgements_and_logs(url):
    app = App(job_logs="always")

    @app.task("pay")
    async def pay(job: Job) -> int:
        job.log("paying")
        await job.acknowledge()
        return await job.step("charge", lambda: 7)

    async with AsyncClient(url) as client:
        job = await client.jobs.create("pay", retry={"max_attempts": 1})
        assert (await serve_until(app, url, ["work"], client.jobs.wait(job))).result == 7
        assert "paying" in str(await client.jobs.logs(job.job_id))


async def test_an_on_dead_hook_runs_without_the_operate_scope(url):
    app, dead, loop = App(), asyncio.Queue(), asyncio.get_running_loop()

    @app.task("pay")
    async def pay(job: Job) -> None:
        raise Fatal("broken")

    @app.on_dead
    def note(job) -> None:
        loop.call_soon_threadsafe(dead.put_nowait, job.job_id)

    async with AsyncClient(url) as client:
        job = await client.jobs.create("pay")
        assert await serve_until(app, url, ["work", "produce", "read"], dead.get()) == job.job_id


async def test_the_deployment_guides_worker_token_runs_schedules_fan_outs_and_hooks(url):
    (line,) = re.findall(r"tokens create mailer .*", (ROOT / "docs/operate/deploying.md").read_text())
    app, dead, loop = App(), asyncio.Queue(), asyncio.get_running_loop()

    @app.task("part", retry={"max_attempts": 2})
    async def part(job: Job) -> None:
        raise Fatal("broken")

    @app.task("report")
    async def report(job: Job) -> None:
        dead.put_nowait([child.status async for child in job.iterate_children()])

    @app.task("monthly", cron="0 0 1 * *")
    async def monthly(job: Job) -> None:
        async with report.fan_out(None, when="ended") as parent:
            await parent.add(part.new(None))

    @app.on_dead
    def note(job) -> None:
        loop.call_soon_threadsafe(dead.put_nowait, [job.queue])

    async def run_the_schedule(client):
        while not (await client.schedules.list()).items:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await client.request("POST", "/v1/schedules/monthly/runs", {})
        return sorted([*await dead.get(), *await dead.get()])

    async with AsyncClient(url) as client:
        assert await serve_until(app, url, re.findall(r"--scope (\w+)", line), run_the_schedule(client)) == ["DEAD", "part"]
