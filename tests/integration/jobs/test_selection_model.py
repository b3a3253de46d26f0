"""Draws filters and bulk actions at random. The list, the count, the preview and the changed jobs must agree with a plain model."""

import asyncio
import json
import random
import re
from collections import Counter
from urllib.parse import urlencode

import pytest

from tests.harness.cluster import open_test_cluster
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.services.jobs import service as job_service

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

QUEUES, TASKS, KEYS = ["mail", "ordered"], ["send", "bill"], ["k1", "k2"]
WORDS = ["4711", "14711", "Müller", "ada"]
ERRORS = [
    {"type": "TimeoutError", "message": "timed out"},
    {"type": "HTTPError", "message": "HTTP Error 422", "traceback": "urlopen(url, timeout=2)"},
]
APPLIES_TO = {
    "cancel": ["SCHEDULED", "QUEUED", "RETRYING", "RUNNING"],
    "run": ["SCHEDULED", "RETRYING"],
    "redrive": ["DEAD"],
    "discard": ["DEAD"],
}


def is_upcoming(job):
    return "schedule" in job and job["status"] == "SCHEDULED" and job["trigger"] == "on_time"


def error_line(job):
    error = job.get("last_error", "")
    return error if isinstance(error, str) else f"{error['type']}: {error['message']}"


CONDITIONS = {
    "queue": lambda job, queue: job["queue"] == queue,
    "status": lambda job, statuses: job["status"] in statuses,
    "labels": lambda job, labels: labels.items() <= job["labels"].items(),
    "schedule": lambda job, name: job.get("schedule") == name,
    "job_key": lambda job, key: job.get("job_key") == key,
    "from": lambda job, at: job["fire_at"] >= at,
    "to": lambda job, at: job["fire_at"] < at,
    "payload": lambda job, word: word.lower() in re.findall(r"\w+", json.dumps(job["payload"], ensure_ascii=False).lower()),
    "error": lambda job, text: text.lower() in error_line(job).lower(),
    "upcoming_runs": lambda job, included: included or not is_upcoming(job),
}


class Story:
    def __init__(self, cluster, seed):
        self.cluster, self.rng = cluster, random.Random(seed)

    async def call(self, *request):
        return await self.cluster.call(self.rng.choice(list(self.cluster.nodes)), *request)

    async def listed(self, wanted, **options):
        query = {name: json.dumps(value) if isinstance(value, bool) else value for name, value in wanted.items()} | options
        query["label"] = [f"{name}:{value}" for name, value in query.pop("labels", {}).items()]
        found = []
        while query.get("cursor", True):
            page = await self.call("GET", f"/v1/jobs?{urlencode(query, doseq=True)}")
            found += page["jobs"]
            query["cursor"] = page["next_cursor"]
        assert len({job["job_id"] for job in found}) == len(found)
        return {job["job_id"]: job for job in found}

    def template(self):
        rng = self.rng
        return {
            "queue": rng.choice(QUEUES),
            "payload": {"for": rng.sample(WORDS, 2)},
            "labels": rng.choice([{}, {"task": rng.choice(TASKS)}]),
        }

    async def add_work(self):
        rng = self.rng
        kinds = [{}, {}, {"delay_s": 9_000}, {"job_key": rng.choice(KEYS)}, {"tasks": {"load": {"queue": rng.choice(QUEUES)}}}]
        await self.call("POST", "/v1/jobs:batch", {"jobs": [self.template() | rng.choice(kinds) for _ in range(8)]})
        for job in (await self.call("POST", "/v1/claims", {"queues": QUEUES, "max": 6, "wait_s": 1}))["jobs"]:
            failed = {"outcome": "fatal_failure", "error": rng.choice(ERRORS)}
            outcome = rng.choice(
                [{"outcome": "succeeded"}, failed, failed, failed | {"outcome": "retryable_failure", "retry_after_s": 9_000}]
            )
            await self.call("POST", f"/v1/attempts/{job['lease_token']}:complete", outcome)
        await asyncio.sleep(0.2)

    def draw_filter(self, verb, jobs):
        rng = self.rng
        choices = {
            "queue": rng.choice(QUEUES),
            "labels": {"task": rng.choice(TASKS)},
            "schedule": f"yearly-{rng.randrange(4)}",
            rng.choice(["from", "to"]): rng.choice(list(jobs.values()))["fire_at"],
            "payload": rng.choice(WORDS).upper(),
            "error": rng.choice(["timeout", "error 422"]),
            "status": [rng.choice(APPLIES_TO[verb])],
        }
        wanted = dict(rng.sample(list(choices.items()), rng.choice([1, 1, 2]))) | rng.choice(
            [{}, {"upcoming_runs": False}, {"upcoming_runs": True}]
        )
        if "queue" in wanted and verb in ("cancel", "run") and rng.random() < 0.4:
            wanted["job_key"] = rng.choice(KEYS)
        return wanted

    async def check_action(self, verb):
        before = await self.listed({}, limit=1_000)
        wanted = self.draw_filter(verb, before)
        whole = {"status": APPLIES_TO[verb], "upcoming_runs": "schedule" in wanted} | wanted
        expected = {name: job for name, job in before.items() if all(CONDITIONS[field](job, value) for field, value in whole.items())}
        assert (await self.listed(whole, limit=4, order=self.rng.choice(["asc", "desc"]))).keys() == expected.keys(), wanted

        counted = await self.call("POST", f"/v1/jobs:{verb}", {"filter": wanted, "dry_run": True, "preview": True})
        preview = counted["preview"]
        assert (counted["matched"], preview["upcoming_runs"]) == (len(expected), sum(map(is_upcoming, expected.values())))
        by_work = Counter(job["labels"].get("task") or job.get("schedule") for job in expected.values())
        assert {each["task"] or each["schedule"]: each["jobs"] for each in preview["counts"]} == by_work
        assert len({job["job_id"] for job in preview["jobs"]} & expected.keys()) == min(5, len(expected))

        body = {"filter": wanted, "limit": self.rng.choice([3, 1_000])}
        while body.get("cursor", True):
            body["cursor"] = (await self.call("POST", f"/v1/jobs:{verb}", body))["next_cursor"]
        after = await self.listed({}, limit=1_000)
        changed = {name for name, job in before.items() if name not in after or after[name]["version"] != job["version"]}
        # A flow and its tasks change together.
        flows = {job.get("flow_run", name) for name, job in expected.items()}
        assert expected.keys() <= changed <= {name for name, job in before.items() if job.get("flow_run", name) in flows}, (verb, wanted)
        return len(expected)


@pytest.mark.parametrize("seed", [3, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(4, 13))])
@pytest.mark.parametrize("node_count", [1, 3])
async def test_a_filter_lists_counts_and_changes_the_same_jobs(node_count, seed, monkeypatch):
    monkeypatch.setattr(job_service, "SCANNED_MAX", 12)
    async with open_test_cluster(node_count, seed=seed) as cluster:
        await cluster.wait_for_format(NEWEST_FORMAT)
        story, totals = Story(cluster, f"{seed} {node_count}"), Counter()
        await story.call("PUT", "/v1/queues/ordered", {"ordered_keys": True})
        for number in range(4):
            schedule = {"name": f"yearly-{number}", "cron": "0 0 1 7 *", "overlap": "allow", "job_template": story.template()}
            await story.call("POST", "/v1/schedules", schedule)
        for verb in [*APPLIES_TO] * 8:
            await story.add_work()
            totals[verb] += await story.check_action(verb)
        assert all(totals[verb] for verb in APPLIES_TO)

        for query in ("", "?queue=mail"):
            for group in (await story.call("GET", f"/v1/dead-letters{query}"))["groups"]:
                assert len(await story.listed({"status": ["DEAD"], "error_group": group["error_group"]})) == group["jobs"]
