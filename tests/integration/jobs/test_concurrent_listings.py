"""A tenant's concurrent listings share one budget for scanning, so that they cannot make each other time out."""

import asyncio

import pytest

from tests.harness.calling import OK, open_calling
from tests.harness.http import call, open_api
from wheelsched.services.jobs import service as jobs


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_concurrent_listings_scan_less_for_each_page_and_still_find_every_job(monkeypatch):
    monkeypatch.setattr(jobs, "SCANNED_MAX", 160)
    async with open_calling(lambda host, job, now: OK) as calling:
        node, counts = calling.node, []
        open_api(node)
        # Only loading a job shows that it lacks the second label.
        batch = [{"queue": "q", "delay_s": 100 + n, "labels": {"a": "1", "b": str(n)}} for n in range(200)]
        await call(node, "POST", "/v1/jobs:batch", {"jobs": batch})

        def first(wanted, groups, cursor, count, misses, original=node.jobs.listing.first):
            counts.append(count)
            return original(wanted, groups, cursor, count, misses)

        async def find():
            found, cursor = [], ""
            while True:
                page = await call(node, "GET", f"/v1/jobs?label=a:1&label=b:199&limit=8{cursor}")
                found += [job["labels"]["b"] for job in page["jobs"]]
                if page["next_cursor"] is None:
                    return found
                cursor = f"&cursor={page['next_cursor']}"

        monkeypatch.setattr(node.jobs.listing, "first", first)
        assert await asyncio.gather(*(find() for _ in range(8))) == [["199"]] * 8
        assert counts[:9] == [10] * 8 + [160 // 8]
        counts.clear()
        assert await find() == ["199"]
        assert counts[:2] == [10, 160]
