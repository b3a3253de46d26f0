"""Takes a virtual cluster from format 7 to the newest with jobs in every state, and checks through the API the rules of format 8.

Run it with `python -m tests.sim format-switch`. Each check is a generator that prepares its jobs on format 7, yields while the
nodes restart without `cluster.format_max`, and then continues on the newest format. Each has queues of its own.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack
from itertools import cycle
from typing import Any, Final

from msgspec.structs import replace

from tests.harness.calling import on_virtual_loop
from tests.harness.checks import check_rows, check_schedules
from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster
from tests.harness.format_7 import serving_format_7
from tests.harness.logs import quiet_logs
from tests.integration.storage.test_replicated_blobs import without_object_store
from wheelsched.core.instants import format_instant
from wheelsched.model import keys
from wheelsched.model.blobs import naming_key

Json = dict[str, Any]

HOUR_S: Final = 3_600
WAITING: Final = ("SCHEDULED", "QUEUED", "RETRYING")
STATUSES: Final = (*WAITING, "RUNNING", "CANCEL_REQUESTED", "SUCCEEDED", "DEAD", "CANCELLED", "SKIPPED")


class Caller:
    """A producer and worker that sends each request to the next node."""

    def __init__(self, cluster: TestCluster) -> None:
        self.cluster = cluster
        self._nodes = cycle(cluster.nodes)

    async def call(self, method: str, path: str, body: Any = None) -> Any:
        return await self.cluster.call(next(self._nodes), method, f"/v1/{path}", body)

    async def create(self, queue: str, **fields: Any) -> Any:
        return await self.call("POST", "jobs", {"queue": queue} | fields)

    async def create_with_key(self, queue: str, task: str, on_conflict: str = "replace", **fields: Any) -> Any:
        return await self.create(queue, job_key="k", on_conflict=on_conflict, labels={"task": task}, **fields)

    async def claim(self, queue: str) -> Any:
        (claimed,) = (await self.call("POST", f"queues/{queue}:claim", {"wait_s": 10, "lease_s": HOUR_S}))["jobs"]
        return claimed

    async def report(self, claimed: Json, verb: str, body: Any) -> None:
        await self.call("POST", f"attempts/{claimed['lease_token']}:{verb}", body)

    async def complete(self, claimed: Json, outcome: str, **fields: Any) -> None:
        await self.report(claimed, "complete", {"outcome": outcome} | fields)

    async def get(self, job: Json) -> Any:
        """Return a job as it is once the timers that are due have fired."""
        await asyncio.sleep(0.1)
        return await self.call("GET", f"jobs/{job['job_id']}")

    async def status(self, job: Json) -> str:
        return str((await self.get(job))["status"])


async def create_in_status(caller: Caller, queue: str, status: str) -> Json:
    fields = {"SCHEDULED": {"delay_s": HOUR_S}, "SKIPPED": {"start_deadline_s": 1}}.get(status, {})
    job: Json = await caller.create_with_key(queue, "send", **fields)
    if status == "SKIPPED":
        await asyncio.sleep(3)
    elif status not in ("SCHEDULED", "QUEUED"):
        claimed = await caller.claim(queue)
        if status == "CANCEL_REQUESTED":
            await caller.call("DELETE", f"jobs/{job['job_id']}")
        elif status == "RETRYING":
            await caller.complete(claimed, "retryable_failure", retry_after_s=HOUR_S)
        elif status != "RUNNING":
            await caller.complete(claimed, {"SUCCEEDED": "succeeded", "DEAD": "fatal_failure", "CANCELLED": "cancelled"}[status])
    assert await caller.status(job) == status
    return job


async def conflicts_stay_within_a_task(caller: Caller) -> AsyncIterator[None]:
    other = await caller.create_with_key("any-task", "index")
    assert (await caller.create_with_key("any-task", "send"))["replaced"] == [other["job_id"]]
    jobs = {status: await create_in_status(caller, status.lower(), status) for status in STATUSES}
    yield
    for status, job in jobs.items():
        queue = status.lower()
        assert "conflict" not in await caller.create_with_key(queue, "index", "keep"), status
        assert not (await caller.create_with_key(queue, "report")).get("replaced"), status
        assert await caller.status(job) == status
        assert (await caller.create_with_key(queue, "send")).get("replaced", []) == [job["job_id"]] * (status in WAITING), status


async def a_replaced_job_is_not_retried(caller: Caller) -> AsyncIterator[None]:
    running = {}
    for queue in ("replaced-before", "fails-first", "fails-last"):
        await caller.create_with_key(queue, "send")
        running[queue] = await caller.claim(queue)
    await caller.create_with_key("replaced-before", "send")
    yield
    await caller.claim("replaced-before")
    await caller.complete(running["replaced-before"], "retryable_failure", retry_after_s=HOUR_S)
    assert await caller.status(running["replaced-before"]) == "RETRYING", "a job that was replaced on format 7 keeps its retries"

    await caller.create_with_key("fails-first", "send")
    await caller.complete(running["fails-first"], "retryable_failure", retry_after_s=HOUR_S)
    assert await caller.status(running["fails-first"]) == "RETRYING"
    await caller.claim("fails-first")
    assert await caller.status(running["fails-first"]) == "CANCELLED"

    await caller.create_with_key("fails-last", "send")
    await caller.claim("fails-last")
    await caller.complete(running["fails-last"], "retryable_failure")
    assert await caller.status(running["fails-last"]) == "CANCELLED"


async def a_parent_needs_its_children(caller: Caller) -> AsyncIterator[None]:
    async def fan_out(**fields: Any) -> tuple[Json, Json]:
        parent = await caller.create("parents", wait_for_children=True, **fields)
        await caller.create("children", parent=parent["job_id"])
        await caller.call("POST", f"jobs/{parent['job_id']}:close")
        return parent, await caller.claim("children")

    cases = [(*await fan_out(**fields), "fatal_failure", "QUEUED") for fields in ({}, {"when": "ended"})]
    yield
    cases.append((*await fan_out(when="ended"), "fatal_failure", "QUEUED"))
    for outcome, status in (("succeeded", "QUEUED"), ("fatal_failure", "DEAD"), ("cancelled", "DEAD")):
        cases.append((*await fan_out(), outcome, status))
    for parent, child, outcome, status in cases:
        assert await caller.status(parent) == "SCHEDULED"
        await caller.complete(child, outcome)
        assert await caller.status(parent) == status, outcome


async def a_backfill_skips_deleted_runs(caller: Caller) -> AsyncIterator[None]:
    async def run_and_discard(name: str) -> Json:
        """Let a new schedule run once, delete the run, and return a period with that occurrence and the one before it."""
        at_ms = (caller.cluster.true_ms() // 1_000 + 2) * 1_000
        body = {"every_s": HOUR_S, "anchor_at": format_instant(at_ms - 2_000 * HOUR_S), "job_template": {"queue": name}}
        await caller.call("PUT", f"schedules/{name}", body)
        run = await caller.claim(name)
        await caller.complete(run, "fatal_failure")
        await caller.call("POST", f"jobs/{run['job_id']}:discard")
        await asyncio.sleep(1)
        return {"from": format_instant(at_ms - 1_000 * HOUR_S - 500), "to": format_instant(at_ms + 500)}

    periods = {"old": await run_and_discard("old")}
    yield
    periods["new"] = await run_and_discard("new")
    for name, period in periods.items():
        assert await caller.call("POST", f"schedules/{name}:backfill", period) == {"created": 1, "skipped": 0, "existing": 1}, name
        assert (await caller.call("POST", f"schedules/{name}:backfill", period | {"again": True}))["existing"] == 1, name


async def missing_options_come_from_the_function_or_the_queue(caller: Caller) -> AsyncIterator[None]:
    async def set_policy(queue: str, max_attempts: int) -> None:
        await caller.call("PUT", f"queues/{queue}", {"retry": {"max_attempts": max_attempts}})

    await set_policy("stored", 2)
    await caller.create("stored")
    yield
    await caller.create("given", retry={"max_attempts": 3}, timeout_s=7_200)
    await caller.create("missing")
    # Each queue has the attempts of the first claim, and then the attempts and timeout after the function's options were sent.
    for queue, expected in {"stored": (2, 2, HOUR_S), "given": (3, 3, 7_200), "missing": (4, 5, 10_800)}.items():
        await set_policy(queue, 4)
        first = await caller.claim(queue)
        await caller.report(first, "defaults", {"retry": {"max_attempts": 5}, "timeout_s": 10_800})
        await caller.complete(first, "retryable_failure", retry_after_s=0)
        second = await caller.claim(queue)
        assert (first["max_attempts"], second["max_attempts"], second["timeout_s"]) == expected, queue


async def a_large_result_is_kept(caller: Caller) -> AsyncIterator[None]:
    def reference_counts() -> set[int]:
        """Return how many references to blobs the nodes store. Only these keep a blob from being deleted, a day later."""
        prefixes = [naming_key(group, "blob_") for group in range(GROUP_COUNT)]
        stores = [node.store for node in caller.cluster.up()]
        return {sum(len(store.scan(keys.META, prefix, keys.prefix_end(prefix), 10)) for prefix in prefixes) for store in stores}

    await caller.create("results")
    claimed, result = await caller.claim("results"), "x" * 300_000
    yield
    for _ in range(2):  # the worker repeats its request, as after a lost response
        await caller.report(claimed, "succeed", result)
    job = await caller.get(claimed)
    assert (job["status"], job["result_size"]) == ("SUCCEEDED", len(result) + 2)
    for _ in caller.cluster.nodes:
        assert await caller.call("GET", f"jobs/{job['job_id']}/result") == result
    assert reference_counts() == {1}
    await caller.call("POST", f"jobs/{job['job_id']}:discard", {"finished": True})
    await asyncio.sleep(1)
    assert reference_counts() == {0}


async def a_due_job_is_changed_and_gets_its_own_retention(caller: Caller) -> AsyncIterator[None]:
    await caller.create("due")
    yield
    (job,) = (await caller.call("GET", "jobs?queue=due"))["jobs"]
    changed = await caller.call("PATCH", f"jobs/{job['job_id']}", {"priority": "critical", "retention_s": 0})
    assert (changed["status"], changed["priority"]) == ("QUEUED", "critical")
    assert (await caller.call("DELETE", f"jobs/{job['job_id']}?if_not_started=true"))["status"] == "CANCELLED"
    await asyncio.sleep(75)
    assert (await caller.call("GET", "jobs?queue=due"))["jobs"] == []


CHECKS: Final = (
    conflicts_stay_within_a_task,
    a_replaced_job_is_not_retried,
    a_parent_needs_its_children,
    a_backfill_skips_deleted_runs,
    missing_options_come_from_the_function_or_the_queue,
    a_large_result_is_kept,
    a_due_job_is_changed_and_gets_its_own_retention,
)


async def switch(cluster: TestCluster, format_7: ExitStack) -> None:
    """Kill all nodes, and start them as this release, without the cap on their format."""
    for node in cluster.nodes.values():
        await node.crash()
    format_7.close()
    cluster.settings = replace(cluster.settings, cluster=replace(cluster.settings.cluster, format_max=0))
    for node in cluster.nodes.values():
        await node.start()
    await cluster.wait_led()
    await cluster.wait_for_format()
    without_object_store(cluster)


async def play(node_count: int) -> None:
    with ExitStack() as format_7:
        format_7.enter_context(serving_format_7())
        await _play(node_count, format_7)


async def _play(node_count: int, format_7: ExitStack) -> None:
    async with open_test_cluster(node_count, cluster={"group_count": GROUP_COUNT, "format_max": 7}) as cluster:
        await cluster.wait_for_format(7)
        caller = Caller(cluster)
        checks = [check(caller) for check in CHECKS]
        for check in checks:
            await anext(check)
        before = (await caller.call("GET", "jobs?limit=1000"))["jobs"]
        assert {job["status"] for job in before} == set(STATUSES)
        await switch(cluster, format_7)
        for job in before:
            after = await caller.call("GET", f"jobs/{job['job_id']}")
            assert (after["status"], after["version"]) == (job["status"], job["version"]), "the switch changes no job"
        for check in checks:
            await anext(check, None)
        for node in cluster.up():
            check_rows(node.store, GROUP_COUNT)
            check_schedules(node.store, GROUP_COUNT)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Check the rules of format 8 across the switch to it.")
    parser.add_argument("--nodes", type=int, default=3)
    quiet_logs()
    on_virtual_loop(play(parser.parse_args().nodes))
