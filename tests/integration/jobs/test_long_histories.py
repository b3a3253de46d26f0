"""The history of a job with very many attempts stays bounded, and keeps the newest ones."""

from __future__ import annotations

import pytest

from tests.harness.http import call, open_api
from tests.harness.node import open_test_node


async def test_a_long_history_keeps_the_newest_attempts_and_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.services.jobs.service.TRANSITIONS_MAX", 4)
    monkeypatch.setattr("wheelsched.services.jobs.service.HISTORY_ERROR_BYTES_MAX", 20)
    async with open_test_node() as direct:
        node = direct.node
        open_api(node)
        path = "/v1/jobs/" + (await call(node, "POST", "/v1/jobs", {"queue": "q", "retry": {"max_attempts": 6}}))["job_id"]
        for number in range(1, 7):
            (job,) = (await call(node, "POST", "/v1/queues/q:claim", {}))["jobs"]
            failure = {"outcome": "retryable_failure", "error": f"error {number}", "retry_after_s": 1}
            await call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", failure)
            await direct.advance(s=2)
        attempts = (await call(node, "GET", f"{path}/attempts"))["attempts"]
        assert [(each["attempt"], each["error"]) for each in attempts] == [(3, None), (4, None), (5, "error 5"), (6, "error 6")]
        events = (await call(node, "GET", f"{path}/events"))["events"]
        assert [event["attempt"] for event in events if event["to"] == "RUNNING"] == [3, 4, 5, 6]
        assert events[-1]["to"] == "DEAD"
