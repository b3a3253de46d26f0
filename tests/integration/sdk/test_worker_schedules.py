"""Stored schedules follow the code: orphans are reported or pruned, and an old worker's definition does not stay."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from wheelsched.client import AsyncClient
from wheelsched.testing import open_test_node
from wheelsched.worker import App
from wheelsched.worker.tasks.schedules import APP_LABEL, SchedulePolicy, keep_schedules, sync_schedules

pytestmark = pytest.mark.blocking_allowed

SHOP = SchedulePolicy(app_name="shop")


def tasks_of(**options_by_queue: dict[str, Any]) -> list[Any]:
    app = App()
    return [app.task(queue, **options)(lambda job: None) for queue, options in options_by_queue.items()]


async def names(client: AsyncClient) -> list[str]:
    return [schedule.name for schedule in await client.schedules.list()]


async def test_only_an_apps_own_schedules_are_orphans() -> None:
    hourly = {"every_s": 3600}
    async with open_test_node() as node:
        client = node.client
        await sync_schedules(client, tasks_of(kept=hourly, manual=hourly, removed=hourly, elsewhere=hourly), SHOP, prune=True)
        await sync_schedules(client, tasks_of(foreign=hourly), SchedulePolicy(app_name="blog"), prune=True)
        await client.schedules.put("by-hand", "by-hand", every_s=60)
        now = tasks_of(kept=hourly, manual={}, **{"by-hand": {}})
        await keep_schedules(client, now[1:], SchedulePolicy(app_name="shop", other_queues=frozenset({"kept", "elsewhere"})))
        assert (await sync_schedules(client, now, SHOP, prune=False)).orphaned == ("manual",)
        assert len(await names(client)) == 6
        # Another application that is also called "shop" may serve the other two queues.
        synced = await sync_schedules(client, now, SHOP, prune=True)
        assert (synced.deleted, synced.unowned) == (("manual",), ("elsewhere", "removed"))
        assert await names(client) == ["by-hand", "elsewhere", "foreign", "kept", "removed"]


async def test_applications_with_the_same_function_on_different_queues_do_not_break_each_others_deploy_step() -> None:
    apps = {queue: App() for queue in ("shop", "blog", "wiki")}
    async with open_test_node() as node:
        for (queue, app), name in zip(apps.items(), ("tasks:app", "wiki:app", "tasks:app"), strict=True):
            app.function(queue, name="tasks.clean_up", every_s=60)(lambda: None)
            synced = await sync_schedules(node.client, app.tasks.values(), SchedulePolicy(app_name=name), prune=True)
            assert (synced.deleted, synced.broken) == ((), ())
        assert len(await names(node.client)) == 3


async def test_a_worker_restores_what_another_version_stored_but_not_a_manual_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.worker.tasks.schedules.CHECK_INTERVAL_S", 0.01)
    old, new = {"cron": "0 1 * * *"}, {"cron": "0 2 * * *"}
    async with open_test_node() as node, asyncio.timeout(60):
        client = node.client
        keeping = asyncio.create_task(keep_schedules(client, tasks_of(deleted=new, edited=new, released=new, replaced=new), SHOP))
        try:
            while len(await names(client)) < 4:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await client.schedules.delete("deleted")
            await client.schedules.set("edited", cron="0 3 * * *")
            await client.schedules.put("released", "released", **old)  # as a worker of an earlier release does
            await sync_schedules(client, tasks_of(replaced=old), SHOP, prune=False)
            while [schedule.cron for schedule in await client.schedules.list()][-2:] != [new["cron"]] * 2:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            assert [schedule.cron for schedule in await client.schedules.list()] == ["0 3 * * *", new["cron"], new["cron"]]
        finally:
            keeping.cancel()
            await asyncio.wait((keeping,))


async def test_storing_again_changes_nothing_and_a_full_set_of_labels_is_kept() -> None:
    full = {f"label-{number}": "x" for number in range(16)}
    async with open_test_node() as node:
        for _ in range(2):
            tasks = tasks_of(full={"every_s": 60, "labels": full}, plain={"every_s": 60, "labels": {"team": "a"}})
            await sync_schedules(node.client, tasks, SHOP, prune=True)
        first, second = await node.client.schedules.list()
        assert (first.version, second.version) == (1, 1)
        assert first.labels == full and (second.labels["team"], second.labels[APP_LABEL]) == ("a", "shop")


async def test_a_worker_that_skips_schedules_stores_none() -> None:
    async with open_test_node() as node:
        await keep_schedules(node.client, tasks_of(digest={"every_s": 60}), SchedulePolicy(store=False))
        assert await names(node.client) == []


@pytest.mark.slow
async def test_the_deploy_step_stores_prunes_and_exits(tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(
        "from wheelsched.worker import App\napp = App()\napp.task('new', every_s=60, other_queues=['old'])(print)\n"
    )
    async with open_test_node(serve=True) as node:
        await sync_schedules(node.client, tasks_of(old={"every_s": 60}), SchedulePolicy(app_name="tasks:app"), prune=False)
        command = ("-m", "wheelsched.cli", "worker", "tasks:app", "--url", node.url, "--schedules", "prune", "--json")
        process = await asyncio.create_subprocess_exec(sys.executable, *command, cwd=tmp_path, stdout=asyncio.subprocess.PIPE)
        output, _ = await process.communicate()
        assert process.returncode == 0
        assert json.loads(output)["schedules"] == {"stored": ["new"], "orphaned": ["old"], "deleted": ["old"]}
        assert await names(node.client) == ["new"]


async def start_worker(client: AsyncClient, monkeypatch: pytest.MonkeyPatch, tasks: list[Any]) -> list[dict[str, Any]]:
    """Do what a starting worker does about its schedules, and return its warnings."""
    monkeypatch.setattr("wheelsched.worker.tasks.schedules.CHECK_INTERVAL_S", 0)
    monkeypatch.setattr("wheelsched.worker.tasks.schedules.restore", AsyncMock(side_effect=InterruptedError))
    with capture_logs() as logs, pytest.raises(InterruptedError):
        await keep_schedules(client, tasks, SHOP)
    return [line for line in logs if line["log_level"] == "warning"]


async def test_a_restart_keeps_a_manual_change_and_new_code_reports_what_it_overwrites(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_test_node() as node:
        client, daily = node.client, {"cron": "0 9 * * *"}
        assert await start_worker(client, monkeypatch, tasks_of(payroll=daily)) == []
        edited = await client.schedules.set("payroll", skip_dates=["2027-12-24"])
        assert await start_worker(client, monkeypatch, tasks_of(payroll=daily)) == []
        assert (await client.schedules.get("payroll")).skip_dates == edited.skip_dates != ()
        (warning,) = await start_worker(client, monkeypatch, tasks_of(payroll={"cron": "0 8 * * *"}))
        assert (warning["event"], warning["schedule"], warning["fields"]) == ("schedule_overwritten", "payroll", ["cron", "skip_dates"])


async def test_a_schedule_that_must_wait_is_reported_once_with_the_cause_and_stored_later(monkeypatch: pytest.MonkeyPatch) -> None:
    waits = []
    async with open_test_node() as node:
        await start_worker(node.client, monkeypatch, tasks_of(digest={"every_s": 60}))
        hold = node._node.dispatcher._hold
        hold.is_on = True
        await node.advance(s=61)

        def wait_s(failures: int, _rng: object) -> float:
            waits.append(failures)
            hold.is_on = failures < 3
            return 0

        monkeypatch.setattr("wheelsched.worker.tasks.schedules._BACKOFF", SimpleNamespace(wait_s=wait_s))
        monkeypatch.setattr(node.client._transport, "retries", 0)
        warnings = await start_worker(node.client, monkeypatch, tasks_of(digest={"every_s": 60, "retry": {"delays_s": [5]}}))
        assert len(waits) >= 3 and [line["event"] for line in warnings] == ["schedule_postponed", "schedule_overwritten"]
        assert "is on hold" in warnings[0]["why"]
