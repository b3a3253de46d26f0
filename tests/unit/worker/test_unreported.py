"""How long a stopping worker waits for the server to accept its outcomes."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from wheelsched.client import Completed, Completion
from wheelsched.leasing.reporter import Reporter
from wheelsched.worker.running.runner import Runner

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize(("accepted", "waited_s"), [(20, 300), (6, 90 + 45), (0, 45)])
async def test_a_stop_waits_until_a_lease_after_the_last_accepted_outcome(accepted, waited_s, monkeypatch):
    loop = asyncio.get_running_loop()
    for module in ("wheelsched.leasing.reporter", "wheelsched.worker.running.runner"):
        monkeypatch.setattr(f"{module}.mono_ms", lambda: round(loop.time() * 1000))

    async def upload(completions):
        await asyncio.sleep(30 if int(completions[0].token) < accepted else 10_000)
        return [Completed(job_id="job", status="SUCCEEDED")]

    reporter = Reporter(upload, SimpleNamespace(is_held=lambda _: True, on_reported=lambda _: None))
    for number in range(20):
        reporter.submit(Completion(str(number), "succeeded", result=b"1" * 100_000))
    runner = SimpleNamespace(_attempts=SimpleNamespace(reporter=reporter), _settings=SimpleNamespace(lease_s=45), _counts=Counter())
    reporting, began_s = asyncio.create_task(reporter.run()), loop.time()
    await Runner._wait_reported(runner, since_ms=round(began_s * 1000))
    reporting.cancel()
    assert (runner._counts["unreported"], loop.time() - began_s) == (20 - accepted, pytest.approx(waited_s, abs=1))
