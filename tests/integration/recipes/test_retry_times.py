"""The retry policies in the guides for RQ and BullMQ, with those libraries' own calculations as the oracles."""

import json
from unittest.mock import Mock

import pytest
import rq.job

from tests.harness.node import open_test_node
from tests.harness.pages import ROOT
from tests.harness.typescript import need_node, run
from tests.integration.recipes.test_apscheduler_guide import GUIDE, code_in, tables_under
from tests.support.retry_delays import measure_delays_s

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]

PEERS = ROOT / "benchmarks/peers"
RQ_ROWS = [(code_in(row[1])[0], code_in(row[2])[0]) for row in tables_under(GUIDE, "Retries")[0] if row[0] == "RQ"]


async def our_delays_s(retry):
    async with open_test_node() as node:
        await node.client.jobs.create("q", retry=retry)
        return await measure_delays_s(node)


def rq_delays_s(retry):
    """Let RQ retry a job until it gives up. Its queue is a mock, so nothing waits."""
    job, delays_s = rq.job.Job("id", connection=Mock()), []
    job.retries_left, job.retry_intervals = retry.max, retry.intervals
    while job.should_retry:
        delays_s.append(job.get_retry_interval())
        job.retry(Mock(), Mock())
    return delays_s


async def test_each_policy_for_rq_has_its_times():
    assert len(RQ_ROWS) == 5
    for theirs, ours in RQ_ROWS:
        assert await our_delays_s(eval(ours)) == rq_delays_s(eval(theirs, {"Retry": rq.job.Retry})), theirs


async def test_a_list_repeats_its_last_delay_like_the_retry_that_an_rq_job_returns():
    expected = [rq.job.Retry.get_interval(count, [10, 60]) for count in range(4)]
    assert await our_delays_s({"delays_s": [10, 60], "max_attempts": 5}) == expected


async def test_exact_backoffs_have_bullmqs_times_to_the_millisecond_even_after_months():
    need_node()
    if not (PEERS / "node_modules/bullmq").exists():
        pytest.skip("BullMQ is not installed; run `make benchmarks/peers/node_modules/.installed`")
    script = """
        const { Backoffs } = require("bullmq/dist/cjs/classes/backoffs");
        const delaysS = (type) => Array.from({ length: 25 }, (_, index) => Backoffs.calculate({ type, delay: 1501 }, index + 1) / 1000);
        console.log(JSON.stringify(["fixed", "exponential"].map(delaysS)));
    """
    fixed, exponential = json.loads(run("node", "-e", script, cwd=PEERS))
    assert await our_delays_s({"max_attempts": 26, "delays_s": [1.501]}) == fixed
    assert await our_delays_s({"max_attempts": 26, "initial_backoff_s": 1.501, "jitter": False}) == exponential
