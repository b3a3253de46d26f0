"""A node in memory with helpers for parents and children. Its rows and its memory must agree at the end of every test."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.harness.callers import Callers
from tests.harness.checks import check_audit, check_depth, check_listing, check_rows, check_schedules
from tests.harness.node import open_test_node
from wheelsched.api.app import Api


class FanOutApi(Callers):
    async def parent(self, queue="parents", **fields):
        """Create a parent that runs however its children end. With `when=None`, it has the default instead."""
        return (await self.ok("POST", "/v1/jobs", {"queue": queue, "wait_for_children": True, "when": "ended"} | fields))["job_id"]

    async def child(self, parent, queue="children", **fields):
        return (await self.ok("POST", "/v1/jobs", {"queue": queue, "parent": parent} | fields))["job_id"]

    async def children(self, parent, count, queue="children", **fields):
        jobs = [{"queue": queue, "parent": parent, "payload": number} | fields for number in range(count)]
        results = (await self.ok("POST", "/v1/jobs:batch", {"jobs": jobs}))["results"]
        assert [result for result in results if "job" not in result][:1] == []
        return [result["job"]["job_id"] for result in results]

    async def get(self, job_id):
        return await self.ok("GET", f"/v1/jobs/{job_id}")

    async def status(self, job_id):
        return (await self.get(job_id))["status"]

    async def counts(self, job_id):
        """Return a parent's counts that are not zero."""
        return {name: count for name, count in (await self.get(job_id))["children"].items() if count}

    async def close(self, job_id):
        return await self.ok("POST", f"/v1/jobs/{job_id}:close")

    async def cancel(self, job_id):
        return await self.ok("DELETE", f"/v1/jobs/{job_id}")

    async def claim(self, queue, count=1):
        return (await self.ok("POST", f"/v1/queues/{queue}:claim", {"max": count}))["jobs"]

    async def end(self, claimed, outcome="succeeded", **fields):
        await self.ok("POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": outcome} | fields)

    async def run(self, queue, outcome="succeeded", **fields):
        """Claim the queue's next job, end its attempt, and return the claim."""
        (claimed,) = await self.claim(queue)
        await self.end(claimed, outcome, **fields)
        return claimed

    async def listed(self, parent, query="", limit=1_000):
        jobs, cursor = [], ""
        while True:
            page = await self.ok("GET", f"/v1/jobs?parent={parent}&limit={limit}{query}{cursor}")
            jobs += page["jobs"]
            if page["next_cursor"] is None:
                return jobs
            cursor = f"&cursor={page['next_cursor']}"

    async def outcome(self, method, path, body=None, **options):
        """Return a response's error code, or else the status of the job in it."""
        response = await self.call(method, path, body, **options)
        return response.json["code"] if response.status >= 400 else response.json.get("status", response.status)

    async def start_again(self):
        await self.node.open()
        self.api = Api(self.node.node)

    async def check(self):
        await asyncio.sleep(0)
        group_count = self.node.node.group_count
        states = check_rows(self.node.store, group_count)
        check_schedules(self.node.store, group_count)
        for queue in {state.queue for state in states.values() if state.tenant == "default"}:
            await check_depth(self.node, queue)
        await check_listing(self.node)
        await check_audit(self.node)


@asynccontextmanager
async def open_api(**settings):
    async with open_test_node(settings={"cluster": {"group_count": 2}} | settings) as node:
        api = FanOutApi(node)
        yield api
        await api.check()


@pytest.fixture
async def api():
    async with open_api() as api:
        yield api
