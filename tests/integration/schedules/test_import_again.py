"""Importing again, into a node: what was edited moves, what is gone is told, and nothing runs twice or stops by surprise."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from tests.harness.commands import Call
from tests.harness.node import DirectNode, open_test_node
from tests.support.imports_reference import NOW_MS, put, the_settings
from tests.support.input_kinds import CELERY_DUMP, CRONJOB, SAM, SERVERLESS
from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.cron.importers import read_celery_beat, read_eventbridge, read_kubernetes

pytestmark = pytest.mark.slow

EIGHT, SIX = "0 8 * * * /bin/report\n", "0 18 * * * /bin/report\n"

Apply = Callable[..., Awaitable[str]]


@pytest.fixture
async def node() -> AsyncIterator[DirectNode]:
    async with open_test_node(serve=True, start_ms=NOW_MS) as node:
        yield node


@pytest.fixture
def apply(call_import: Call, node: DirectNode, tmp_path: Path) -> Apply:
    """Write a text to a file, import it as a crontab; what the command says."""

    async def apply(text: str, *options: str, file: str = "crontab", exit_code: int = 0) -> str:
        (tmp_path / file).write_text(text)
        arguments = ("crontab", tmp_path / file, "--zone", "UTC", "--apply", "--url", node.url, *options)
        code, out, _ = await asyncio.to_thread(call_import, *arguments)
        assert code == exit_code, out
        return out

    return apply


async def times(node: DirectNode, *, shadow: bool = False) -> list[str]:
    """When what is there runs."""
    found = (await asyncio.to_thread(NodeConnection(node.url).get, "/v1/schedules"))["schedules"]
    return sorted(schedule["cron"] for schedule in found if schedule["shadow"] == shadow)


@pytest.mark.parametrize("left", [EIGHT, SIX])
async def test_a_line_taken_out_of_a_crontab_does_not_double_another(node: DirectNode, apply: Apply, left: str) -> None:
    await apply(EIGHT + SIX)
    assert "no longer in the source, so deleted" in await apply(left)
    assert await times(node) == [left[:10].strip()]


async def test_what_the_source_no_longer_has_is_told_and_deleted_on_request(node: DirectNode, apply: Apply) -> None:
    await apply("1 1 * * * /bin/a\n2 2 * * * /bin/b\n")
    assert "no longer in the source, but kept; --prune deletes them" in await apply("1 1 * * * /bin/a\n")
    assert await times(node) == ["1 1 * * *", "2 2 * * *"]
    assert "the source is now empty, so delete them manually" in await apply("", "--prune")
    assert len(json.loads((await apply("1 1 * * * /bin/a\n", "--prune", "--json")).splitlines()[-1])["deleted"]) == 1
    assert await times(node) == ["1 1 * * *"]


async def test_schedules_of_other_sources_are_left_alone(node: DirectNode, apply: Apply) -> None:
    """Made by hand, from another file, and from one of the same name on a machine with a prefix of its own."""
    await node.put_schedule("by-hand", cron="1 1 * * *")
    await apply("2 2 * * * /bin/b\n", file="other")
    await apply("3 3 * * * /bin/c\n", "--prefix", "web1-")
    assert "no longer in the source" not in await apply("4 4 * * * /bin/d\n", "--prune")
    assert len(await times(node)) == 4
    assert "not stored: b-" in await apply("2 5 * * * /bin/b\n", exit_code=1)
    assert "2 2 * * *" in await times(node) and "2 5 * * *" not in await times(node)


@pytest.fixture
def apply_beat(call_import: Call, node: DirectNode, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Awaitable[tuple[int, str]]]:
    """Import beat entries that run at seven minutes past the hour from a pipe, and return the exit code and the output."""

    async def apply_beat(names: str, *options: str) -> tuple[int, str]:
        text = json.dumps({"beat_schedule": {name: {"task": "t", "schedule": {"crontab": {"minute": 7}}} for name in names.split()}})
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        return (await asyncio.to_thread(call_import, "celery-beat", "-", "--apply", "--url", node.url, *options))[:2]

    return apply_beat


async def test_a_schedule_that_was_made_by_hand_is_not_replaced(node: DirectNode, apply_beat) -> None:
    await node.put_schedule("report", cron="1 1 * * *")
    assert (await apply_beat("report sweep", "--strict"))[0] == 1
    assert await times(node) == ["1 1 * * *"]
    code, out = await apply_beat("report sweep")
    assert code == 1 and "not stored: report" in out and "stop the old scheduler" not in out
    assert await times(node) == ["1 1 * * *", "7 * * * *"]


async def test_a_pipe_can_go_live_after_its_trial_and_ignores_other_pipes(node: DirectNode, apply_beat) -> None:
    await apply_beat("sweep")
    await apply_beat("report", "--shadow")
    code, out = await apply_beat("report")
    assert code == 0 and "no longer in the source" not in out and len(await times(node)) == 2


async def test_a_schedule_that_has_become_a_flow_is_not_replaced(node: DirectNode, apply_beat, call: Call) -> None:
    await apply_beat("report")
    change = ("schedules", "set", "report", "--tasks", '{"load": {}}', "--url", node.url)
    assert (await asyncio.to_thread(call, *change))[0] == 0
    code, out = await apply_beat("report")
    assert code == 1 and "it has become a flow" in out


async def test_a_node_accepts_what_each_importer_plans(node: DirectNode) -> None:
    readers = {CRONJOB: read_kubernetes, SAM: read_eventbridge, SERVERLESS: read_eventbridge, CELERY_DUMP: read_celery_beat}
    planned = [schedule for text, read in readers.items() for schedule in read(text, the_settings()).schedules]
    for schedule in planned:
        await put(node, schedule)
    assert len((await asyncio.to_thread(NodeConnection(node.url).get, "/v1/schedules"))["schedules"]) == len(planned) == 12


async def test_only_watching_stops_nothing_that_runs(node: DirectNode, apply: Apply) -> None:
    await apply(EIGHT + SIX)
    out = await apply(SIX + "1 1 * * * /bin/a\n", "--shadow", "--prune")
    assert "already live, so left unchanged" in out and "1 schedule stored" in out
    assert await times(node) == ["0 18 * * *", "0 8 * * *"] and await times(node, shadow=True) == ["1 1 * * *"]


async def test_prune_keeps_the_schedule_of_an_entry_with_a_problem(node: DirectNode, apply: Apply) -> None:
    await apply("1 1 * * * /bin/a\n10 23 * * * /bin/b\n3 3 * * * /bin/c\n")
    out = await apply("1 1 * * * /bin/a\n@reboot /bin/b\n", "--prune", exit_code=1)
    assert "kept unchanged, because the entry in the source has a problem" in out
    assert await times(node) == ["1 1 * * *", "10 23 * * *"]


async def test_nothing_is_pruned_while_a_problem_has_no_name(node: DirectNode, call_import: Call, tmp_path: Path) -> None:
    async def apply_cronjobs(*names: str) -> tuple[int, str]:
        (tmp_path / "jobs.yaml").write_text("---\n".join(CRONJOB.replace("name: backup", f"name: {name}") for name in names))
        arguments = ("k8s-cronjob", tmp_path / "jobs.yaml", "--zone", "UTC", "--apply", "--prune", "--url", node.url)
        return (await asyncio.to_thread(call_import, *arguments))[:2]

    code, out = await apply_cronjobs("a", "b", "c")
    assert code == 0, out
    code, out = await apply_cronjobs("a", "null")
    assert code == 1 and "could concern any schedule" in out and len(await times(node)) == 3


@pytest.mark.parametrize("typo", ["0 25 * * * /bin/report\n", "0 8 * * /bin/report\n", "@dialy /bin/report\n"])
async def test_a_crontab_with_a_bad_line_changes_nothing(node: DirectNode, apply: Apply, typo: str) -> None:
    await apply(EIGHT + SIX)
    await apply(typo + SIX + "1 1 * * * /bin/a\n", "--prune", exit_code=1)
    assert await times(node) == ["0 18 * * *", "0 8 * * *"]
