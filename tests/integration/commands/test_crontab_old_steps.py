"""A crontab's line whose step is longer than its range keeps the schedule that an earlier release stored for it."""

import pytest

from tests.harness.crontab_machines import CrontabMachine
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.testing import open_test_node

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.blocking_allowed]

RELEASE = "66ac82d8"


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
