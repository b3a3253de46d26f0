"""One request cancels the jobs of many keys."""

import pytest

from tests.harness.callers import ADMIN
from tests.harness.cluster import open_test_cluster
from wheelsched.client import AsyncClient, NewJob
from wheelsched.core.errors import Forbidden, InvalidRequest
from wheelsched.testing import open_test_node

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.mark.virtual_time
async def test_the_pages_cover_the_keys_in_every_queue_and_group():
    jobs = [{"queue": queue, "job_key": key} for queue in "pq" for key in "aabcd"]
    async with open_test_cluster() as cluster:
        await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": jobs})
        request = {"filter": {"job_keys": [*"abcax"]}, "limit": 5}
        assert (await cluster.call(1, "POST", "/v1/jobs:cancel", request | {"dry_run": True}))["matched"] == 8
        first = await cluster.call(2, "POST", "/v1/jobs:cancel", request)
        second = await cluster.call(3, "POST", "/v1/jobs:cancel", request | {"cursor": first["next_cursor"]})
        assert (first["changed"], second["changed"], second["next_cursor"]) == (5, 3, None)
        assert [job["job_key"] for job in (await cluster.call(1, "GET", "/v1/jobs"))["jobs"] if job["status"] != "CANCELLED"] == ["d", "d"]


async def test_a_producer_cancels_only_by_keys_and_in_its_own_queues(tmp_path):
    (tmp_path / "token").write_text(ADMIN)
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "token")}}
    async with open_test_node(serve=True, settings=settings) as node, AsyncClient(node.url, token=ADMIN) as admin:
        await admin.jobs.create_many([NewJob(queue, job_key=key) for queue in "pq" for key in "abc"])
        made = await admin.tokens.create("shop", scopes=["produce"], tenant="default", queues=["q"])
        async with AsyncClient(node.url, token=made.token) as producer:
            assert (await producer.jobs.change_many("cancel", job_keys=["a", "b"])).changed == 2
            for chosen in ({"job_keys": ["a"], "queue": "p"}, {"job_keys": [], "queue": "q"}, {"job_keys": ["c"], "status": "QUEUED"}):
                with pytest.raises(Forbidden):
                    await producer.jobs.change_many("cancel", **chosen)
        assert (await admin.jobs.change_many("cancel", job_keys=["b", "c"], queue="p")).changed == 2
        for verb, keys in [("cancel", []), ("cancel", [""]), ("cancel", ["a\0"]), ("cancel", ["a"] * 1_001), ("discard", ["a"])]:
            with pytest.raises(InvalidRequest, match="job_key"):
                await admin.jobs.change_many(verb, job_keys=keys)
