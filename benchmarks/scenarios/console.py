"""What the console's calls cost a full node: `python -m benchmarks.scenarios.console [--jobs 1000000] [--queues 1000] [--check]`.

A tenth of the waiting jobs is due, so that every queue is in trouble, and a fiftieth as many are dead. While each call is made, another
connection asks `/livez` again and again: its longest wait bounds the longest turn of the loop.

The pages are also opened in Chromium, each in a new browser context with an empty cache. `--pages-only` measures only that.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Coroutine
from contextlib import AbstractAsyncContextManager
from statistics import median
from typing import Any

from benchmarks.harness.client import Connection, connections, get, meanwhile, poll, post, run_loop
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, report, running_node
from benchmarks.scenarios.lateness import ROUNDS, felt
from tests.harness.browser import CHROMIUM, open_browser, open_page

TABS = 50
POLLED = ("/v1/overview", "/v1/queues?order=trouble&limit=50")  # as the pages ask
LISTED = ("", "&status=RUNNING", "&status=RETRYING", "&status=QUEUED", "&status=DEAD", "&queue=q7", "&label=batch:wrong")
PAGES = (
    *POLLED,
    *("/v1/queues?limit=1000", "/v1/dead-letters", "/v1/queues/q7/history", "/v1/workers", "/v1/targets", "/v1/sinks"),
    *("/v1/jobs?order=activity&view=preview&limit=50", "/v1/jobs:search?text=000003e8", "/v1/jobs:search?text=invoice-7"),
    *(f"/v1/jobs?order=desc&view=preview&limit=50{more}" for more in LISTED),
)
PAYLOAD = {"order": 4711, "to": "ada@example.com"}
LOADS = 3
# Resolves to the milliseconds from the start of navigation to the first frame that has all the selectors, or to a minute.
WHEN_SHOWN = """selectors => new Promise(function check(resolve) {
    const isOver = performance.now() > 60000 || selectors.every(selector => document.querySelector(selector));
    requestAnimationFrame(() => isOver ? resolve(performance.now()) : check(resolve));
})"""
WRONG = {"filter": {"labels": {"batch": "wrong"}}}


async def ask(line: Connection, path: str, body: Any = None) -> Any:
    return json.loads(await line.ask(get(path) if body is None else post(path, json.dumps(body).encode())))


async def create(line: Connection, count: int, queues: int, **fields: Any) -> None:
    for number in range(queues):
        job = {"queue": f"q{number}", "payload": PAYLOAD} | fields
        await line.ask(post("/v1/jobs:batch", json.dumps({"jobs": [job] * (count // queues)}).encode()))


async def fill(line: Connection, jobs: int, queues: int) -> None:
    await create(line, jobs // 50 + 2 * queues, queues)
    for number in range(queues):
        _, retrying, *dead = (await ask(line, f"/v1/queues/q{number}:claim", {"max": 100, "lease_s": 3_000, "worker": f"w{number}"}))[
            "jobs"
        ]
        ends = [{"token": job["lease_token"], "outcome": "fatal_failure", "error": f"no answer for {job['job_id']}"} for job in dead]
        ends.append({"token": retrying["lease_token"], "outcome": "retryable_failure", "retry_after_s": 3_000})
        await ask(line, "/v1/attempts:complete", {"completions": ends})
    await create(line, jobs // 10, queues)
    await create(line, jobs // 25, queues, delay_s=7_200, labels={"batch": "wrong"})
    await create(line, jobs * 86 // 100, queues, delay_s=7_200)


async def timed(name: str, call: Coroutine[Any, Any, Any], probe: Connection, bound_ms: float | None) -> list[Figure]:
    began, longest = time.perf_counter(), 0.0
    task = asyncio.ensure_future(call)
    while not task.done():
        sent = time.perf_counter()
        await probe.ask(get("/livez"))
        longest = max(longest, time.perf_counter() - sent)
    await task
    return [
        Figure(name, (time.perf_counter() - began) * 1000, "ms", bound_ms),
        Figure("  longest wait beside it", longest * 1000, "ms", 10),
    ]


async def browser_pages(line: Connection) -> dict[str, tuple[str, ...]]:
    """Return the address of each page to open, with the selectors of what must be visible for it to count as loaded."""
    job = await ask(line, "/v1/jobs", {"queue": "q7", "job_key": "invoice-7", "delay_s": 7_200, "payload": PAYLOAD})
    shards = {f"shard-{number}": {"queue": "q7", "after": ["split"]} for number in range(198)}
    flow = await ask(line, "/v1/jobs", {"queue": "q7", "tasks": {"split": {}, **shards, "merge": {"after": list(shards)}}})
    listed = (".tabs b", ".preview")
    return {
        "jobs": listed,
        **{f"jobs?status={status}": listed for status in ("SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "DEAD")},
        "jobs?queue=q7": listed,
        f"search?for={job['job_id'][-8:]}": (".preview",),
        "search?for=invoice-7": (".preview",),
        f"jobs/{job['job_id']}": ("[aria-label='Copy payload']",),
        f"jobs/{flow['job_id']}": (".dense .task", ".flow svg > path"),
        "queues/q7": (".chart",),
        "workers": ("tbody tr",),
        "callbacks": ("main > .stack + .stack h2",),
    }


async def page_loads(node: Node, pages: dict[str, tuple[str, ...]]) -> list[Figure]:
    """Measure each page from the start of navigation until its data is on screen, and report the median of `LOADS` loads."""
    figures = []
    async with open_browser() as browser:
        for address, selectors in pages.items():
            times_ms = []
            for _ in range(LOADS):
                async with open_page(browser) as page:
                    await page.goto(f"{node.url}/ui/#/{address}", wait_until="commit")
                    times_ms.append(await page.evaluate(WHEN_SHOWN, selectors))
            figures.append(Figure(f"page #/{address}", median(times_ms), "ms", 1_000, f"first load: {times_ms[0]:.0f}"))
    return figures


async def cancel(line: Connection, expected: int, *, dry_run: bool) -> None:
    count, cursor = 0, None
    while True:
        answer = await ask(line, "/v1/jobs:cancel", WRONG | {"dry_run": dry_run, "cursor": cursor})
        count, cursor = count + answer["matched" if dry_run else "changed"], answer["next_cursor"]
        if cursor is None:
            break
        await create(line, 1, 1, delay_s=7_200, labels={"batch": "wrong"})  # made meanwhile, and not to be taken
    if count != expected:
        raise BenchmarkFailed(f"{count} jobs, not {expected}")


def tabs(node: Node) -> AbstractAsyncContextManager[None]:
    return meanwhile(*(poll(node.port, POLLED[number % 2], 2, after_s=2 * number / TABS) for number in range(TABS)))


async def core_percent(node: Node, seconds: float) -> float:
    before_s = node.cpu_s()
    await asyncio.sleep(seconds)
    return 100 * (node.cpu_s() - before_s) / seconds


async def cost_of_tabs(node: Node, seconds: float) -> Figure:
    """In turns, for RocksDB compacts now and then."""
    more = []
    for _ in range(ROUNDS):
        idle = await core_percent(node, seconds / ROUNDS / 2)
        async with tabs(node):
            more.append(await core_percent(node, seconds / ROUNDS) - idle)
    return Figure(f"CPU for {TABS} tabs", median(more), "% of a core", 2, f"rounds: {min(more):.1f} to {max(more):.1f}")


async def measure(node: Node, jobs: int, queues: int, seconds: float, *, pages_only: bool) -> list[Figure]:
    async with connections(node.port, 1) as (line,):
        await fill(line, jobs, queues)
        pages = await browser_pages(line)
    figures = await page_loads(node, pages)
    if pages_only:
        return figures
    async with connections(node.port, 2) as (line, probe):
        for status in ("RUNNING", "RETRYING"):
            page = (await ask(line, f"/v1/jobs?limit=50&status={status}"))["jobs"]
            if len(page) < min(queues, 50):
                raise BenchmarkFailed(f"the first page has only {len(page)} jobs that are {status}")
        for path in (*PAGES, f"/v1/jobs/{page[0]['job_id']}", "/v1/schedules", "/v1/cluster", "/v1/forecast?top=8"):
            figures += await timed(path, line.ask(get(path)), probe, 1_000)
        wrong = jobs // 25 // queues * queues
        figures += await timed(f"count {wrong:,} by label", cancel(line, wrong, dry_run=True), probe, None)
        figures += await timed("cancel them", cancel(line, wrong, dry_run=False), probe, None)
    return [*figures, await cost_of_tabs(node, seconds), *await felt(node, f"{TABS} tabs", lambda: tabs(node), seconds)]


def main() -> int:
    parser = argparse.ArgumentParser(description="What the console's calls cost a full node.")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="that wait; 50 to 1,000 a queue (1,000,000)")
    parser.add_argument("--queues", type=int, default=1_000, help="(1,000)")
    parser.add_argument("--seconds", type=float, default=40.0, help="with tabs, for CPU and again for lateness (40)")
    parser.add_argument("--pages-only", action="store_true", help="measure only how long the pages take to load in Chromium")
    parser.add_argument("--check", action="store_true", help="exit 1 where a bound is broken")
    arguments = parser.parse_args()
    if not CHROMIUM:
        parser.error("this needs Chromium on PATH or in WHEELSCHED_CHROMIUM")
    with running_node() as node:
        figures = run_loop(measure(node, arguments.jobs, arguments.queues, arguments.seconds, pages_only=arguments.pages_only))
    return report(f"{arguments.jobs:,} waiting jobs in {arguments.queues:,} queues", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
