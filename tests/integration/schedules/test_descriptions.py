"""What people are told of a schedule: its pattern in words, who paused it, its last runs, what a backfill would do."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import open_callers
from wheelsched.core.errors import InvalidRequest
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow


async def test_a_pattern_is_put_into_words() -> None:
    cases: list[tuple[dict[str, Any], str]] = [
        ({"cron": "30 7 * * MON-FRI"}, "At 07:30, Monday through Friday"),
        ({"cron": "0 0 13 * 5"}, "At 00:00, on day 13 of the month, or on Friday"),
        ({"cron": "@daily"}, "At 00:00"),
        ({"every_s": 900}, "Every 15 minutes"),
        ({"every_s": 3600}, "Every hour"),
        ({"every_s": 1.5}, "Every 1.5 seconds"),
        ({}, "Manual runs only"),
    ]
    async with open_test_node() as node:
        for options, words in cases:
            assert (await node.client.schedules.put("s", "q", **options)).words == words
            await node.client.schedules.delete("s")
        hashed = await node.client.schedules.put("s", "q", cron="H H * * *")
        assert hashed.words == f"At {hashed.next_runs[0]:%H:%M}"


async def test_a_pause_says_who_when_and_why_until_it_ends(tmp_path: Path) -> None:
    body = {"every_s": 60, "job_template": {"queue": "q"}}
    async with open_callers(tmp_path) as callers:
        ada = await callers.token("operate", tenant="default", name="ada")
        made = await callers.ok("PUT", "/v1/schedules/s", body)
        assert made["pause"] is None
        pause = {"at": made["created_at"], "by": "ada", "note": "target is moving"}
        assert (await callers.ok("POST", "/v1/schedules/s:pause", {"note": pause["note"]}, token=ada))["pause"] == pause
        await callers.node.advance(s=10)
        assert (await callers.ok("POST", "/v1/schedules/s:pause"))["pause"] == pause
        assert (await callers.ok("PUT", "/v1/schedules/s", body | {"every_s": 30}))["pause"] == pause
        assert (await callers.call("POST", "/v1/schedules/s:pause", {"note": "x" * 201})).status == 400
        assert (await callers.ok("POST", "/v1/schedules/s:resume"))["pause"] is None
        assert (await callers.ok("PATCH", "/v1/schedules/s", {"paused": True}, token=ada))["pause"]["by"] == "ada"


async def test_recent_runs_hold_jobs_and_what_was_left_out_newest_first() -> None:
    async with open_test_node(start="2026-01-01T00:30:00Z") as node:
        schedules = node.client.schedules
        await schedules.put("s", "q", cron="@hourly", overlap="forbid")
        await node.advance(s=2 * 3600)
        await schedules.pause("s", note="for a while")
        await node.advance(s=3 * 3600)
        await schedules.resume("s")
        (found,) = (await schedules.list(recent=20)).items
        assert [(run.scheduled_for.hour, run.status, run.reason, run.job_id is not None) for run in found.recent_runs] == [
            (5, "SKIPPED", "paused", False),
            (4, "SKIPPED", "paused", False),
            (3, "SKIPPED", "paused", False),
            (2, "SKIPPED", "overlap", True),
            (1, "QUEUED", None, True),
        ]
        assert (await schedules.list(recent=2)).items[0].recent_runs == found.recent_runs[:2]
        with pytest.raises(InvalidRequest, match="0 to 20"):
            await schedules.list(recent=21)


async def test_a_run_that_missed_its_start_deadline_says_so() -> None:
    async with open_test_node(start="2026-01-01T00:30:00Z") as node:
        await node.client.schedules.put("s", "q", cron="@hourly", start_deadline_s=5)
        await node.advance(s=3600)
        (run,) = (await node.client.schedules.list(recent=5)).items[0].recent_runs
        assert (run.status, run.reason) == ("SKIPPED", "start_deadline")


@pytest.mark.parametrize("hours", [0, 1, 2])
@pytest.mark.parametrize(
    "options", [{}, {"overlap": "forbid"}, {"overlap": "replace"}, {"overlap": "buffer_one"}, {"shadow": True}], ids=str
)
async def test_a_dry_backfill_answers_as_the_real_one_and_makes_nothing(options: dict[str, Any], hours: int) -> None:
    async with open_test_node(start="2026-01-04T00:30:00Z") as node:
        schedules, stretch = node.client.schedules, ("2026-01-01T00:00:00Z", "2026-01-05T00:00:00Z")
        await schedules.put("s", "q", cron="@hourly", **options)
        await node.advance(s=hours * 3600)
        before = await schedules.runs("s")
        counted = await schedules.backfill("s", *stretch, dry_run=True)
        assert await schedules.runs("s") == before
        assert await schedules.backfill("s", *stretch) == counted
