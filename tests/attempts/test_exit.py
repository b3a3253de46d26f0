"""How long a worker takes to exit while its node is down. Deployments allow it the grace period and 30 seconds more."""

import asyncio
import math

import pytest

from tests.attempts import generated
from tests.attempts.generated import GRACE_S, now_s
from wheelsched.client.transport import ABANDON_S_MAX, Unreachable
from wheelsched.testing import open_test_node
from wheelsched.worker import Snooze

pytestmark = pytest.mark.slow

STOPS_AT_S = 5
LEASE_S = 45


class Worker(generated.Worker):
    async def handle(self, job):
        await asyncio.sleep(600 if job.payload == "release" else STOPS_AT_S - 1)
        if job.payload == "snooze":
            raise Snooze(1, count=False)


@pytest.mark.parametrize(
    ("endings", "outage_s", "is_frozen", "exit_s_max", "status"),
    [
        (["release"], GRACE_S + 11, False, GRACE_S + 12, "QUEUED"),
        (["release"], math.inf, False, GRACE_S + 16, "RUNNING"),
        (["release"], math.inf, True, GRACE_S + 16 + 2 * ABANDON_S_MAX, "RUNNING"),  # it also abandons its claim and reports its stop
        # An outcome is retried for one lease, to which a release adds nothing.
        (["snooze"], math.inf, False, LEASE_S + 1, "RUNNING"),
        (["success", "release"], math.inf, False, GRACE_S + LEASE_S + 1, "RUNNING"),
        (["success", "release"], LEASE_S - 1, False, GRACE_S + LEASE_S, "SUCCEEDED"),
    ],
)
def test_releases_delay_the_exit_only_briefly(monkeypatch, endings, outage_s, is_frozen, exit_s_max, status):
    class Outage(generated.SlowTransport):
        async def exchange(self, address, request):
            if 1 < now_s() < STOPS_AT_S + outage_s:
                await asyncio.sleep(request.timeout_s if is_frozen else 0)
                raise Unreachable("the node is down")
            return await super().exchange(address, request)

    async def simulate():
        async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
            jobs = [await node.client.jobs.create("plain", ending) for ending in endings]
            await node.advance(s=0.01)
            await Worker(node, None, None, None).work(STOPS_AT_S)
            assert now_s() - STOPS_AT_S < exit_s_max
            assert (await node.client.jobs.get(jobs[0].job_id)).status == status

    monkeypatch.setattr(generated, "SlowTransport", Outage)
    generated.run_in_virtual_time(simulate())
