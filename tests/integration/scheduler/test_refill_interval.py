"""The refill loop of an idle node wakes less often, but not while jobs are arriving or about to fall due."""

from tests.harness.callers import Callers
from tests.harness.node import open_test_node
from wheelsched.scheduler.upkeep.ready_queue_refill import IDLE_INTERVAL_S, QUIET_INTERVAL_S


async def test_only_a_node_without_new_entries_and_near_timers_is_quiet():
    async with open_test_node() as node:
        choose = node.node.dispatcher._refiller._choose_interval_s
        await Callers(node).ok("POST", "/v1/jobs", {"queue": "q", "delay_s": 5}, token=None)
        assert [choose(), choose()] == [IDLE_INTERVAL_S, QUIET_INTERVAL_S]
        await node.advance(to=node.now_ms + 4_850)
        assert [choose(), choose()] == [IDLE_INTERVAL_S, IDLE_INTERVAL_S]
