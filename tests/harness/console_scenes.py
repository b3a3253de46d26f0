"""Realistic data for the console's pages: a shop's jobs, flows, workers, callback targets and sinks. Nothing here uses the network."""

from __future__ import annotations

import json
from typing import Any, Final

from tests.harness.browser import work
from wheelsched.client import Job, LogLine
from wheelsched.core.schemas.callbacks import decode_target
from wheelsched.model.states import Outcome
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.services.callbacks.executor_handoff import CallbackExecutorSession, CallbackResult
from wheelsched.testing import TestNode

DOWN: Final = "https://billing.example.com:443"
ORDER_FLOW: Final[dict[str, Any]] = {
    "validate": {},
    "charge": {"after": ["validate"]},
    "reserve-stock": {"after": ["validate"]},
    "check-fraud": {"after": ["validate"]},
    "ship": {"after": ["charge", "reserve-stock", "check-fraud"]},
    "refund": {"after": ["charge"], "when": "failed"},
    "notify": {"after": ["ship", "validate"], "when": "ended"},
}


async def order_flow(node: TestNode) -> Job:
    """Start a flow whose charge has failed, whose refund is queued, and whose fraud check is running."""
    payload = {"order": 9_007_199_254_740_993, "customer": {"id": 4711, "email": "ada@example.com"}, "lines": [{"sku": "A-12", "count": 2}]}
    flow = await node.client.jobs.create("checkout", payload=payload, tasks=ORDER_FLOW)
    for queue in ("validate", "reserve-stock"):
        await work(node, queue)
    await work(node, "charge", "fatal_failure", error={"type": "CardDeclined", "message": "insufficient funds"})
    await node.client.claim("check-fraud", lease_s=3_600, worker="risk-0")
    return flow


async def wide_flow(node: TestNode) -> Job:
    """Start a flow with the most tasks allowed: one fan-out to 197, of which two have died and six are running."""
    shards = {f"shard-{number}": {"queue": "shards", "after": ["split"]} for number in range(197)}
    tasks = {"split": {}, **shards, "merge": {"after": list(shards)}, "publish": {"after": ["merge", "split"]}}
    flow = await node.client.jobs.create("reindex", tasks=tasks)
    await work(node, "split")
    await work(node, "shards")
    await work(node, "shards", "fatal_failure", most=2, error="out of memory")
    await node.client.claim("shards", jobs_max=6, lease_s=3_600, worker="index-1")
    return flow


async def reminder(node: TestNode) -> Job:
    """Create a job with a key that is due in a day, after an earlier one with that key has succeeded."""
    payload = {"invoice": 7, "to": "grace@example.com", "amount": "129.00", "template": "reminder-de"}
    await node.client.jobs.create("reminders", job_key="invoice-7", payload=payload)
    await work(node, "reminders", result={"message_id": "m-1"})
    return await node.client.jobs.create("reminders", job_key="invoice-7", payload=payload, delay_s=86_400)


async def callbacks_fail(node: TestNode, error: str = "http-status: answered 503") -> None:
    """Act as the executor: the target `DOWN` fails until its breaker opens, another succeeds, and the sink `oncall` fails."""
    await node.client.sinks.put("warehouse", "https://etl.example.com/events", types=["skipped"])
    await node.client.sinks.put("oncall", "https://alerts.example.com/hooks/wheelsched", types=["dead"], queues=["webhooks"])
    for url, count in ((f"{DOWN}/paid", 14), ("https://crm.example.com/sync", 3)):
        job = {"queue": "webhooks", "target": {"type": "http", "url": url}, "retry": {"max_attempts": 1}}
        await node.client.jobs.create_many(job | {"payload": {"invoice": number}} for number in range(count))
    inner = node.node
    service = CallbackExecutorSession(inner, inner.dispatcher.callbacks, inner.metrics, lambda _: None)
    while jobs := await service.claim(jobs_max=1, wait_ms=0, worker="executor"):
        state = jobs[0].state
        end: tuple[Any, ...] = (Outcome.SUCCEEDED, b"", b"", -1, CircuitBreakerCallOutcome.SUCCESS)
        if decode_target(jobs[0].spec.target).url.startswith(DOWN):
            end = (Outcome.RETRYABLE_FAILURE, json.dumps(error).encode(), b"", -1, CircuitBreakerCallOutcome.BUSY, "http-status", error)
        await service.complete_many([CallbackResult(state.job_id, state.attempt, state.fencing, *end)])
    while not (await node.client.sinks.get("oncall")).last_error:
        for number in await inner.sinks.outbox.take(service, 0.2):
            inner.sinks.outbox.report(number, error, http_status=503, retry_after_s=None)


async def developer_pages(node: TestNode) -> dict[str, tuple[str, str]]:
    """Create all of the above. Return, by a name for each page, its address and a text that shows that its data has arrived."""
    wide = await wide_flow(node)
    await node.advance(s=20)
    await callbacks_fail(node)
    await node.advance(s=0.3)
    flow = await order_flow(node)
    await node.advance(s=0.3)
    job = await reminder(node)
    return {
        "recent-jobs": ("jobs", "key invoice-7"),
        "found-jobs": ("search?for=invoice-7", "key invoice-7"),
        "scheduled-job": (f"jobs/{job.job_id}", "reminder-de"),
        "flow": (f"jobs/{flow.job_id}", "9007199254740993"),
        "wide-flow": (f"jobs/{wide.job_id}", "197 tasks in parallel"),
        "workers": ("workers", "risk-0"),
        "callbacks": ("callbacks", "oncall"),
    }


TRACEBACK: Final = (
    "Traceback (most recent call last):\n"
    + "".join(
        f'  File "/srv/shop/shop/billing/steps.py", line {12 + 9 * n}, in step_{n}\n    return step_{n + 1}(order)\n' for n in range(14)
    )
    + '  File "/srv/shop/shop/billing/invoices.py", line 88, in render_invoice\n    vat_id = customer["vat_id"]\nKeyError: \'vat_id\'\n'
)


async def named_tasks(node: TestNode) -> dict[str, tuple[str, str]]:
    """Run an application's named tasks on one queue, where one fails and one is still running. Return pages as `developer_pages` does."""
    client, error = node.client, {"type": "KeyError", "message": "'vat_id'", "traceback": TRACEBACK}
    for task, count, took_s, failures in (
        ("shop.send_receipt", 40, 0.12, 0),
        ("shop.render_invoice", 12, 2.4, 3),
        ("shop.export", 2, 41, 0),
    ):
        labels = {"task": task, "wheelsched.app": "shop", "region": "eu"}
        await client.jobs.create_many({"queue": "default", "labels": labels, "payload": {"args": [number]}} for number in range(count))
        claimed = await client.claim("default", jobs_max=count, worker="shop-1", slots=6)
        await node.advance(s=took_s)
        for job in claimed[failures:]:
            await client.complete(job.lease_token, "succeeded")
        for job in claimed[:failures]:
            await client.complete(job.lease_token, "fatal_failure", error=error)
    await client.jobs.create("default", labels={"task": "shop.export"})
    (running,) = await client.claim("default", worker="shop-1", slots=6, lease_s=3_600)
    await client.heartbeat(running.lease_token, progress={"done": 1_200, "total": 5_000, "file": "orders-2026.csv"})
    dead = (await client.jobs.list(queue="default", status=["DEAD"])).items[0]
    return {
        "tasks": ("tasks", "shop.send_receipt"),
        "task-jobs": ("jobs?task=shop.render_invoice", "All that match task shop.render_invoice"),
        "failed-task": (f"jobs/{dead.job_id}", "in render_invoice"),
        "running-task": (f"jobs/{running.job_id}", "1,200 of 5,000"),
        "task-dead-letters": ("dead-letters?queue=default", "shop.render_invoice"),
    }


async def long_jobs(node: TestNode) -> dict[str, tuple[str, str]]:
    """Start an import that is on its second attempt, with logs and a checkpoint, and an open parent with a dead child."""
    client = node.client
    job = await client.jobs.create("imports", labels={"task": "shop.import_catalogue"}, retry={"for_s": 43_200})
    (first,) = await client.claim("imports", worker="shop-1")
    await client.checkpoint(first.lease_token, {"steps": {"download": "catalogue.csv", "validate": {"rows": 5_000}}})
    await client.heartbeat(first.lease_token, log=[LogLine("downloaded 5,000 rows"), LogLine("the database went away", "error")])
    await client.complete(first.lease_token, "retryable_failure", error="OperationalError: connection lost", retry_after_s=5)
    await node.advance(s=5)
    (second,) = await client.claim("imports", worker="shop-1", lease_s=3_600)
    lines = [LogLine("continuing after validate", number=1), LogLine("row 812 has no price:\nA-12;;EUR", "warning", number=40)]
    await client.heartbeat(second.lease_token, log=lines)
    parent = await client.jobs.create("mail", labels={"task": "shop.send_summary"}, wait_for_children=True)
    child = {"queue": "photos", "labels": {"task": "shop.resize"}, "parent": parent.job_id}
    await client.jobs.create_many(child | {"payload": {"photo": number}} for number in range(14))
    await work(node, "photos", most=3)
    await work(node, "photos", "fatal_failure", most=1, error="not an image")
    return {"job-log": (f"jobs/{job.job_id}", "38 lines dropped"), "parent": (f"jobs/{parent.job_id}", "not an image")}


async def answer_callbacks(node: TestNode, result: CircuitBreakerCallOutcome, error: str = "") -> None:
    """Act as the executor, and end every callback that may start with `result`. A rejected call (`ALIVE`) fails fatally."""
    outcomes = {CircuitBreakerCallOutcome.SUCCESS: Outcome.SUCCEEDED, CircuitBreakerCallOutcome.ALIVE: Outcome.FATAL_FAILURE}
    end = (outcomes.get(result, Outcome.RETRYABLE_FAILURE), json.dumps(error).encode() if error else b"", b"", -1, result)
    inner = node.node
    service = CallbackExecutorSession(inner, inner.dispatcher.callbacks, inner.metrics, lambda _: None)
    while jobs := await service.claim(jobs_max=1, wait_ms=0, worker="executor"):
        state = jobs[0].state
        await service.complete_many([CallbackResult(state.job_id, state.attempt, state.fencing, *end, error.partition(":")[0], error)])


def callbacks_follow_virtual_clock(node: TestNode, monkeypatch: Any) -> None:
    """Make the node age its callback targets by its virtual clock. They use real time, in which HTTP responses arrive."""
    callbacks = node.node.dispatcher.callbacks
    monkeypatch.setattr(callbacks, "now_ms", node.node.clock.mono_ms)
    monkeypatch.setattr(callbacks.targets, "_now_ms", node.node.clock.mono_ms)
