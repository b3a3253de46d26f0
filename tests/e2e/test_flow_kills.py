"""Flows on three real nodes whose leaders are killed; `tests/integration/flows/test_random.py` has the story on virtual time.

At full size, with 500 flows: `E2E_FLOW_KILLS=200 pytest tests/e2e/test_flow_kills.py -s`.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from http_calls import Answer, Http

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.flows import ENDS_A_KILL, check_one_job_a_task, flows_for
from tests.harness.process import size

KILLS = size("E2E_FLOW_KILLS", 2)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    """Its audit is always under way, and a repair is a fault in the log."""
    cluster = ClusterProcesses(tmp_path, settings={"scheduler.audit_interval_s": 0.1})
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()
    assert [fault for node in cluster.nodes.values() for fault in node.log_faults()] == []


@pytest.mark.timeout(120 + 10 * KILLS)
def test_every_task_has_one_job_though_leaders_are_killed(cluster: ClusterProcesses) -> None:
    """The node that leads most dies while ends are on their way: within the time that their claim took."""
    flows, cut_short = flows_for(KILLS), 0

    def post(name: str, path: str, body: Any) -> Answer:
        with Http(cluster.nodes[name].url) as http:
            answer = http.call("POST", path, body)
        assert answer.status in (200, 503), answer
        return answer

    def claim(name: str) -> Any:
        jobs = post(name, "/v1/queues/tasks:claim", {"max": ENDS_A_KILL, "lease_s": 5, "wait_s": 1}).body.get("jobs", ())
        return [{"token": job["lease_token"], "outcome": "succeeded"} for job in jobs]

    def complete(name: str, completions: Any) -> None:
        if completions:
            post(name, "/v1/attempts:complete", {"completions": completions})

    def have_ended() -> bool:
        complete("n2", claim("n1"))
        page = cluster.ask("n3", "/v1/jobs?queue=flows&status=RUNNING&limit=1")
        return page is not None and not page["jobs"]

    assert {result["status"] for result in post("n1", "/v1/jobs:batch", {"jobs": flows}).body["results"]} == {201}
    with ThreadPoolExecutor(1) as thread:
        for _ in range(KILLS):
            victim = max(cluster.names, key=lambda name: len(cluster.led_by(name)))
            other = random.choice([name for name in cluster.names if name != victim])
            began_s = time.monotonic()
            ending = thread.submit(complete, other, claim(other))
            time.sleep(random.uniform(0, time.monotonic() - began_s))
            cut_short += not ending.done()
            cluster.nodes[victim].kill()
            cluster.nodes[victim].start()
            cluster.wait("every group is led", lambda: len(cluster.leaders()) == cluster.group_count)
            cluster.wait_ready()
            ending.result()
    cluster.wait("every flow ends", have_ended)
    jobs, query = [], ""
    with Http(cluster.nodes["n3"].url) as http:
        while query != "&cursor=None":
            page = http.get(f"/v1/jobs?limit=1000{query}")
            jobs += page["jobs"]
            query = f"&cursor={page['next_cursor']}"
    check_one_job_a_task(jobs, len(flows))
    again = sum(job["attempt"] > 1 for job in jobs)
    print(f"{len(flows)} flows; {cut_short} of {KILLS} kills came before the ends were answered, {again} tasks were claimed again")
