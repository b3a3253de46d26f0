"""The Celery transport follows the worker protocol, apart from the exceptions in its reference."""

import re
import sys
from pathlib import Path

import pytest

from sdk.conformance import check_worker, runner
from sdk.conformance.rules import Rule
from sdk.conformance.scenarios import SCENARIOS
from sdk.conformance.trial import Trial

ROOT = Path(__file__).resolve().parents[3]
# The scenarios that Celery cannot play, and the rule whose exception is the reason.
EXCEPTIONS = {
    "failure": Rule.REPORT_FAILURE,
    "timeout": Rule.STOP_ON_TIMEOUT,
    "acknowledged-timeout": Rule.STOP_ON_TIMEOUT,
    "large-integers": Rule.REPORT_SUCCESS,
    "oversized-result": Rule.DROP_OVERSIZED_RESULTS,
    "checkpoint": Rule.SAVE_CHECKPOINTS,
    "log": Rule.SEND_LOGS,
}
# Each scenario starts a Celery worker, which is costly, and the end-to-end tests of Celery cover most of these too.
SOAK = ["success", "dead-node", "blob", "fan-out", "unknown-fields", "repeated-signal", "silent-node", "acknowledge-cancelled"]


class CeleryTrial(Trial):
    async def enqueue(self, payload, **options):
        if "payload_ref" in options:
            blob = await self.client.get_blob(options.pop("payload_ref"))
            return await super().enqueue(None, payload_ref=await self.client.put_blob(b'{"task":"late","args":[%b]}' % blob), **options)
        return await super().enqueue({"task": "ordinary" if payload.get("acknowledge") else "late", "args": [payload]}, **options)

    async def wait_result(self, rule, job_id, expected):
        await super().wait_result(rule, job_id, None)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.xdist_group("conformance")
@pytest.mark.parametrize("names", [sorted(SCENARIOS.keys() - {*EXCEPTIONS, *SOAK}), pytest.param(SOAK, marks=pytest.mark.soak)])
def test_a_celery_worker_passes_the_scenarios(monkeypatch, names):
    monkeypatch.setattr(runner, "Trial", CeleryTrial)
    report = check_worker([sys.executable, str(ROOT / "sdk/conformance/workers/celery_transport.py")], names)
    assert report.passed, str(report)


def test_the_reference_lists_every_exception():
    section = (ROOT / "docs/switch/celery.md").read_text(encoding="utf-8").split("## Worker protocol")[1].split("\n## ")[0]
    assert set(EXCEPTIONS.values()) <= set(re.findall(r"`([a-z]+(?:-[a-z]+)+)`", section)) <= set(Rule)
