"""Timeouts above seven days need format 8, because a leader of 0.9.0 rejects them. A crontab must still work on format 7."""

import pytest
from structlog.testing import capture_logs

from tests.harness.crontab_machines import CrontabMachine
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.testing import open_test_node

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.blocking_allowed]

RELEASE = "66ac82d8"
TWELVE_HOURS_S = 43_200


@pytest.mark.parametrize("release", [None, RELEASE], ids=["new", "stored by the last release"])
async def test_a_crontab_can_be_edited_on_format_7_and_loses_its_limit_after_the_switch(tmp_path, release):
    async with open_test_node(start="2026-02-01T00:00:00Z", settings={"cluster": {"format_max": 7}}) as node:

        async def stored():
            return [(each.timeout_s, each.overlap) for each in await node.client.schedules.list()]

        async def wait_for_a_check():
            await node.advance(s=301)
            await machine.step()

        text = "@yearly echo a\n@yearly -s echo b\n@yearly echo c\n"
        if release:
            await CrontabMachine(node, tmp_path / "old", release).start(text)
        with capture_logs() as events:
            machine = await CrontabMachine(node, tmp_path / "new").start(text)
            await machine.edit(text.replace("echo c", "echo d"))
        assert [event for event in events if event["log_level"] == "warning"] == []
        first, _, last = await node.client.schedules.list()
        assert last.name.startswith("echo-d-")
        await node.client.schedules.set(first.name, timeout_s=7200)
        await wait_for_a_check()
        assert await stored() == [(7200, "allow"), (TWELVE_HOURS_S, "forbid"), (TWELVE_HOURS_S, "allow")]

        node._node.upgrade._offered = NEWEST_FORMAT  # as though it had been restarted without the cap
        node._node.upgrade.propose_single_node()
        await wait_for_a_check()
        assert await stored() == [(7200, "allow"), (TIMEOUT_S_LONG, "forbid"), (TIMEOUT_S_LONG, "allow")]


async def test_a_line_with_a_long_step_keeps_its_changes_across_the_upgrade(tmp_path, monkeypatch):
    async with open_test_node(start="2026-02-01T00:00:00Z") as node:
        with monkeypatch.context() as patch:  # A node of the last release accepted such a step.
            patch.setattr("wheelsched.cron.long_steps._step_of", lambda text: 1)
            await CrontabMachine(node, tmp_path / "old", RELEASE).start("*/90 3 1 1 * echo a\n")
        (stored,) = await node.client.schedules.list()
        await node.client.schedules.set(stored.name, retry={"max_attempts": 3})
        await CrontabMachine(node, tmp_path / "new").start("*/90 3 1 1 * echo a\n")
        (stored,) = await node.client.schedules.list()
        assert (stored.retry["max_attempts"], stored.timeout_s) == (3, TIMEOUT_S_LONG)
