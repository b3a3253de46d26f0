"""A flow of ten tasks for tests that kill leaders, and the check to make afterwards."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

_TASK: Final = {"queue": "tasks", "retry": {"max_attempts": 100, "max_backoff_s": 0}}
FLOW: Final = {
    "queue": "flows",
    "tasks": {f"t{n}": _TASK | {"after": [f"t{earlier}" for earlier in range(max(n - 3, 0), n - 1)]} for n in range(10)},
}
# `flows_for` gives 25 tasks per kill. Completing 20 between kills leaves some unfinished for the last kill.
ENDS_A_KILL: Final = 20


def flows_for(kill_count: int) -> list[Any]:
    return [FLOW] * (kill_count * 5 // 2)


def check_one_job_a_task(jobs: list[Any], flow_count: int) -> None:
    """Assert that every flow succeeded, and that each of its tasks ran as exactly one job. `jobs` is the full listing."""
    ends = Counter((job["queue"], job["status"]) for job in jobs)
    assert ends == {("flows", "SUCCEEDED"): flow_count, ("tasks", "SUCCEEDED"): 10 * flow_count}, ends
    assert len({(job["flow_run"], job["flow_task"]) for job in jobs if "flow_run" in job}) == 10 * flow_count
