"""Runs bulk actions beside producers, workers, crashes and lost responses, and compares them with a ledger of the applied log entries."""

import asyncio
import random
from collections import Counter
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.http import call
from tests.harness.virtual_cluster import Down, Gone
from wheelsched.api.codec.selection import bulk_order
from wheelsched.api.handlers.bulk.changes import JobChanger
from wheelsched.api.handlers.bulk.pages import FilterPages
from wheelsched.core.errors import OutcomeUnknown, Unavailable, WheelschedError
from wheelsched.core.ids import format_job_id
from wheelsched.engine import GroupStateMachine
from wheelsched.model.effects import JobsChanged
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.rows import status_of
from wheelsched.services.jobs import bulk_candidates
from wheelsched.services.jobs.bulk_candidates import CancelTurn
from wheelsched.store.errors import StoreFailed

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

QUEUES = ["mail", "ledger"]
APPLIES_TO = {
    "cancel": ["SCHEDULED", "QUEUED", "RETRYING", "RUNNING"],
    "run": ["SCHEDULED", "RETRYING"],
    "redrive": ["DEAD"],
    "discard": ["DEAD"],
}
ACTIONS = [
    ("redrive", {"queue": "mail"}),
    ("run", {"labels": {"batch": "a"}}),
    ("cancel", {"queue": "mail", "status": ["QUEUED"]}),
    ("cancel", {"queue": "ledger"}),
    ("discard", {"status": ["DEAD"]}),
    ("cancel", {"labels": {"batch": "a"}}),
]
LOST = (Unavailable, OutcomeUnknown, Down, Gone, TimeoutError)


class Entry(NamedTuple):
    """One job's transition. `seen` has the statuses that it may have shown just before, given that the entry can also make it due."""

    job_id: str
    cause: str
    seen: set
    after: str
    key: str
    serial: int


def record_ledger(monkeypatch):
    """Return a dict that receives each job's transitions in log order, once, from whichever replica applies them first."""
    ledger, apply = {}, GroupStateMachine.apply

    def recording(self, state, txn, entry):
        earlier_ms = state.watermark_ms
        replies, effects = apply(self, state, txn, entry)
        for effect in effects:
            for before, after in effect.pairs() if isinstance(effect, JobsChanged) else ():
                if before is not None:
                    seen = {status_of(before, at_ms).name for at_ms in (earlier_ms, state.watermark_ms)}
                    now = "GONE" if after is None else status_of(after, state.watermark_ms).name
                    made = Entry(format_job_id(before.job_id), effect.cause, seen, now, before.job_key, before.serial)
                    ledger.setdefault((before.job_id, before.version, effect.cause), made)
        return replies, effects

    monkeypatch.setattr(GroupStateMachine, "apply", recording)
    return ledger


class Story:
    def __init__(self, cluster, ledger, seed):
        self.cluster, self.ledger, self.rng = cluster, ledger, random.Random(seed)
        self.delayed, self.is_busy, self.lost_count = [], False, 0

    async def call(self, *request, node=None):
        return await (node or self.rng.choice(self.cluster.up())).call(lambda face: call(face, *request))

    async def produce(self, count=2):
        rng = self.rng
        kinds = [{}, {}, {}, {"delay_s": 9_000}, {"queue": "ledger", "job_key": rng.choice("xy")}]
        jobs = [{"queue": "mail", "labels": {"batch": rng.choice("aab")}} | rng.choice(kinds) for _ in range(count)]
        results = (await self.call("POST", "/v1/jobs:batch", {"jobs": jobs}))["results"]
        self.delayed += [each["job"]["job_id"] for each, job in zip(results, jobs, strict=True) if "job" in each and "delay_s" in job]

    async def work(self, queue, count=2):
        retry = {"outcome": "retryable_failure", "retry_after_s": 9_000}
        for job in (await self.call("POST", f"/v1/queues/{queue}:claim", {"max": count, "wait_s": 0.05}))["jobs"]:
            outcome = self.rng.choice([{"outcome": "succeeded"}, {"outcome": "fatal_failure"}, {"outcome": "fatal_failure"}, retry])
            await self.call("POST", f"/v1/attempts/{job['lease_token']}:complete", outcome)

    async def relabel(self):
        await self.call("PATCH", f"/v1/jobs/{self.rng.choice(self.delayed)}", {"labels": {"batch": self.rng.choice("ab")}})

    @asynccontextmanager
    async def traffic(self):
        async def repeat(step, *arguments, rest_s):
            while self.is_busy:
                with suppress(WheelschedError, Down, Gone, IndexError):  # there may be no node to choose
                    await step(*arguments)
                await asyncio.sleep(rest_s)

        self.is_busy = True
        tasks = [asyncio.create_task(repeat(step, rest_s=0.05)) for step in (self.produce, self.relabel)]
        tasks += [asyncio.create_task(repeat(self.work, queue, rest_s=0.002)) for queue in (*QUEUES, "mail")]
        try:
            yield
        finally:
            self.is_busy = False
            await asyncio.gather(*tasks)

    async def listed(self):
        return {job["job_id"]: job for job in (await self.call("GET", "/v1/jobs?limit=1000&view=basic"))["jobs"]}

    async def send_page(self, verb, body, *, crashes):
        """Send a request until a response arrives. Its first try may lose the response, or the node that is working on it."""
        node = self.rng.choice(self.cluster.up())
        if crashes or self.rng.random() < 0.4:
            self.lost_count += 1
            first = asyncio.create_task(self.call("POST", f"/v1/jobs:{verb}", body, node=node))
            if crashes:
                await asyncio.sleep(self.rng.uniform(0.002, 0.012))
                await node.crash()
            with suppress(*LOST):
                await first
            if crashes:
                await asyncio.sleep(0.5 if self.cluster.up() else 0)
                await node.start()
        while True:
            with suppress(*LOST):
                return await self.call("POST", f"/v1/jobs:{verb}", body)
            await asyncio.sleep(0.05)

    async def check(self, verb, wanted, *, crashes):
        await self.produce(50)
        await self.work("mail", 12)
        await asyncio.sleep(0.2)
        statuses, labels = set(wanted.get("status", APPLIES_TO[verb])), wanted.get("labels", {})
        covered = {
            name: job["status"]
            for name, job in (await self.listed()).items()
            if job["status"] in statuses and wanted.get("queue", job["queue"]) == job["queue"] and labels.items() <= job["labels"].items()
        }
        counted = await self.call("POST", f"/v1/jobs:{verb}", {"filter": wanted, "dry_run": True, "preview": True})
        assert (counted["matched"], counted["preview"]["statuses"]) == (len(covered), Counter(covered.values()))
        ledger_start, cursor, pages = len(self.ledger), counted["start_cursor"], []
        async with self.traffic():
            await asyncio.sleep(0.03)
            while cursor:
                body = {"filter": wanted, "limit": 4, "cursor": cursor}
                pages.append(await self.send_page(verb, body, crashes=crashes and len(pages) == 1))
                cursor = pages[-1]["next_cursor"]
        await self.cluster.wait_led()
        entries = list(self.ledger.values())[ledger_start:]
        changes = [entry for entry in entries if entry.cause == verb]
        changed = {entry.job_id for entry in changes}
        moved_on = {entry.job_id for entry in entries if entry.cause == "update" or (entry.cause != verb and entry.after not in statuses)}
        moved_on |= {name for name, job in (await self.listed()).items() if job["status"] not in statuses} - changed
        relabelled = set()
        for entry in entries:
            assert entry.cause != verb or (entry.seen & statuses and entry.job_id not in relabelled), "a job no longer matched"
            relabelled |= {entry.job_id} if entry.cause == "update" else set()
        assert changed <= covered.keys() and len(changes) == len(changed), "a job was outside the preview"
        assert covered.keys() - changed <= moved_on, "a job that still matched was left out"
        assert verb != "cancel" or not self.overtakers(entries, covered), "a selected job started without its predecessor"
        reported = [sum(page.get(name, 0) for page in pages) for name in ("changed", "stopping")]
        assert reported == [len(changes), sum(entry.after == "CANCEL_REQUESTED" for entry in changes)], "the counts are wrong"
        assert all(page["is_exact"] and not page["refused"] for page in pages)
        return len(changes)

    @staticmethod
    def overtakers(entries, covered):
        """Return the covered jobs that were claimed after the cancellation of an earlier job of their ordered key."""
        oldest_cancelled, found = {}, []
        for entry in entries:
            if entry.key and entry.cause == "cancel":
                oldest_cancelled[entry.key] = min(entry.serial, oldest_cancelled.get(entry.key, entry.serial))
            elif entry.cause == "claim" and entry.job_id in covered and entry.serial > oldest_cancelled.get(entry.key, entry.serial):
                found.append(entry.job_id)
        return found


async def play(node_count, seed, monkeypatch):
    ledger = record_ledger(monkeypatch)
    async with open_test_cluster(node_count, seed=seed, latency_ms=2) as cluster:
        await cluster.wait_for_format(NEWEST_FORMAT)
        story, totals = Story(cluster, ledger, f"{seed} {node_count}"), Counter()
        await story.call("PUT", "/v1/queues/ledger", {"ordered_keys": True, "lease_s": 600})
        await story.call("PUT", "/v1/queues/mail", {"lease_s": 600})
        for number, (verb, wanted) in enumerate(ACTIONS):
            totals[verb] += await story.check(verb, wanted, crashes=(number + seed) % 2 == 1)
        assert all(totals[verb] for verb in APPLIES_TO) and story.lost_count
        # A simulated crash closes a node's store, but a callback that a killed process would never run may still read it.
        cluster.loop.failures[:] = [error for error in cluster.loop.failures if not isinstance(error, StoreFailed)]


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 12))])
@pytest.mark.parametrize("node_count", [1, 3])
async def test_an_action_changes_and_reports_the_previewed_jobs_that_still_match(node_count, seed, monkeypatch):
    await play(node_count, seed, monkeypatch)


def cancel_oldest_first(monkeypatch):
    monkeypatch.setattr(bulk_order, "keyed_queues", lambda *_: frozenset())
    monkeypatch.setattr(bulk_candidates, "_turn_of", lambda *_: CancelTurn.FREE)


def change_unconditionally(monkeypatch):
    condition = FilterPages._condition
    monkeypatch.setattr(FilterPages, "_condition", lambda self, job: condition(self, job)._replace(statuses=0xFFFF, version=0))


def forget_the_preview(monkeypatch):
    """Take the bound at the action's first request, instead of at its dry run."""
    change = FilterPages.change

    async def change_afresh(self, changer, position, limit):
        is_first = position.after is None and position.current.turn is CancelTurn.FREE
        return await change(self, changer, await self.start() if is_first else position, limit)

    monkeypatch.setattr(FilterPages, "change", change_afresh)


def count_only_the_last_try(monkeypatch):
    async def count(self, groups, *, may_be_repeated):
        return self.confirmed, True, self._ledger

    monkeypatch.setattr(JobChanger, "count", count)


@pytest.mark.parametrize(
    ("weaken", "symptom"),
    [
        (cancel_oldest_first, "started without its predecessor"),
        (change_unconditionally, "no longer matched"),
        (forget_the_preview, "outside the preview"),
        (count_only_the_last_try, "counts are wrong"),
    ],
)
async def test_the_model_notices_a_missing_safeguard(weaken, symptom, monkeypatch):
    """Each of these restores one rule of release 0.9.0. A race need not occur in every story, so several are tried."""
    weaken(monkeypatch)
    with pytest.raises(AssertionError, match=symptom):
        for seed in range(1, 9):
            with monkeypatch.context() as patches:
                await play(1, seed, patches)
