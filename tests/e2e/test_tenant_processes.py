"""What real nodes keep for tenants, seen after they have ended: the record of changes, and the sums that limits go by."""

from __future__ import annotations

import itertools
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pytest
from http_calls import Http, wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import NodeProcess, size
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.model.rows import decode_done, split_job
from wheelsched.store.data_directory import DirectoryIdentity
from wheelsched.store.rocks import RocksStore
from wheelsched.store.scanning import scan_rows

KILLS = size("E2E_AUDIT_KILLS", 3)
JOBS = size("E2E_SUMMED_JOBS", 1_500)
BATCH = 500
ENDS = [
    {"outcome": "succeeded", "result": "sent"},
    {"outcome": "retryable_failure", "error": "busy"},
    {"outcome": "fatal_failure", "error": "no"},
]
# In the meta group, and in those of jobs.
CHANGES = {"queues": {"lease_s": 7}, "tenants": {}, "schedules": {"every_s": 86_400, "job_template": {"queue": "ticks"}}}


def listed(http: Http, path: str, member: str) -> list[Any]:
    pages = [http.get(f"{path}?limit=100")]
    while cursor := pages[-1]["next_cursor"]:
        pages.append(http.get(f"{path}?limit=100&cursor={cursor}"))
    return [item for page in pages for item in page[member]]


@pytest.mark.timeout(60 + 10 * KILLS)
def test_whenever_a_node_is_killed_each_change_has_one_entry_and_each_entry_its_change(node: NodeProcess) -> None:
    rng, numbers = random.Random(1), itertools.count()
    answered: set[str] = set()

    def change(kind: str) -> None:
        with Http(node.url) as http, suppress(OSError, HTTPException):
            while True:
                name = f"made-{next(numbers)}"
                if http.call("PUT", f"/v1/{kind}/{name}", CHANGES[kind]).status < 300:
                    answered.add(name)

    for _ in range(KILLS):
        enough = len(answered) + len(CHANGES)
        with ThreadPoolExecutor() as threads:
            changing = threads.map(change, CHANGES)
            try:
                wait_until(lambda: len(answered) >= enough, every_s=0.005)  # noqa: B023
                time.sleep(rng.uniform(0, 0.05))
            finally:
                node.kill()
            list(changing)
        node.start()
    with Http(node.url) as http:
        there = {item["name"] for kind in CHANGES for item in listed(http, f"/v1/{kind}", kind) if item["name"].startswith("made-")}
        assert sorted(entry["object"] for entry in listed(http, "/v1/audit", "entries")) == sorted(there)
    assert answered <= there


@pytest.mark.slow
@pytest.mark.timeout(120 + JOBS // 500)
def test_what_three_nodes_tell_of_a_tenant_is_what_its_rows_hold(tmp_path: Path) -> None:
    """All are called at once. Jobs of any size wait, run, succeed, retry, die and are cancelled."""

    def use(node: NodeProcess) -> None:
        rng, accepted = random.Random(node.data_dir.name), 0
        with Http(node.url) as http:
            while 3 * accepted < JOBS:
                jobs = [{"queue": "mail", "payload": "x" * rng.randrange(99), "delay_s": 86_400 * (n > 100)} for n in range(BATCH)]
                # A busy node may refuse any of these.
                results = http.call("POST", "/v1/jobs:batch", {"jobs": jobs}).body.get("results", ())
                if made := [result["job"]["job_id"] for result in results if result["status"] == 201]:
                    accepted += len(made)
                    http.call("DELETE", f"/v1/jobs/{made[-1]}")
                claimed = http.call("POST", "/v1/queues/mail:claim", {"max": 100, "lease_s": 43_200}).body.get("jobs", ())
                ends = [{"token": job["lease_token"], **rng.choice(ENDS)} for job in claimed[1:]]
                http.call("POST", "/v1/attempts:complete", {"completions": ends})

    cluster = ClusterProcesses(tmp_path)
    try:
        cluster.start()
        first = cluster.nodes["n1"]
        with Http(first.url) as http:
            assert http.call("PUT", "/v1/tenants/default", {"max_pending": 10**9, "max_stored_bytes": 10**12}).status == 200
        with ThreadPoolExecutor() as threads:
            list(threads.map(use, cluster.nodes.values()))
        usages = [cluster.ask(name, "/v1/tenants/default")["usage"] for name in cluster.names]
        cluster.wait_applied()
        assert first.terminate(60)[0] == 0
    finally:
        cluster.kill()
    identity = DirectoryIdentity(cluster_name="processes", group_count=cluster.group_count)
    with closing(RocksStore(first.data_dir, StoreSettings(), identity=identity)) as store:
        pending, finished = [], []
        for prefix in (group.to_bytes(2) for group in range(cluster.group_count)):
            pending += [sum(map(len, split_job(row))) for _, row in scan_rows(store, keys.JOBS, prefix, size=1_000)]
            dones = (decode_done(row) for _, row in scan_rows(store, keys.DONE, prefix, size=1_000))
            finished += [sum(map(len, (*split_job(done.job), done.result, done.error))) for done in dones]
    assert len(pending) + len(finished) >= JOBS and len(finished) > JOBS // 100
    assert {(usage["pending"], usage["stored_bytes"]) for usage in usages} == {(len(pending), sum(pending) + sum(finished))}
