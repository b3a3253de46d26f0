"""The daily sweep of a shared store waits a week, so that a node that has lost its data cannot delete the blobs of its backup."""

import pytest

from tests.harness.callers import open_callers
from tests.harness.node import open_test_node
from tests.harness.objects import names_in, store_url
from tests.support.backups import back_up, restored_node

DAY_S = 86_400


def blobs_in(url):
    return {name.rpartition("/")[2] for name in names_in(url) if not name.endswith(".unused")}


async def advance_days(node, days):
    for _ in range(days):
        await node.advance(s=DAY_S)


@pytest.mark.slow
async def test_a_node_that_starts_empty_deletes_no_blob_and_the_restored_jobs_have_their_payloads(tmp_path):
    url = store_url(tmp_path / "blobs")
    settings = {"blobs": {"url": url}, "cluster": {"group_count": 2}}
    async with open_test_node(settings=settings) as production:
        payloads = {}
        for number in range(20):
            ref = await production.client.put_blob(b"%d" % number)
            payloads[(await production.client.jobs.create("q", payload_ref=ref, delay_s=90 * DAY_S)).job_id] = number
        await advance_days(production, 3)
        await back_up(production, tmp_path / "backup")
        now_ms = production.now_ms

    async with open_test_node(settings=settings, start_ms=now_ms) as empty:
        await empty.node.blobs.run_once()
        await advance_days(empty, 6)
        assert len(blobs_in(url)) == 20
        now_ms = empty.now_ms

    async with restored_node(tmp_path / "backup", now_ms=now_ms, settings=settings) as restored:
        await advance_days(restored, 9)
        assert {job_id: (await restored.client.jobs.get(job_id)).payload for job_id in payloads} == payloads
        assert len(names_in(url)) == 20  # the markers are gone


@pytest.mark.parametrize(("is_shared", "days"), [(True, 10), (False, 3)])
async def test_an_unused_blob_stays_a_week_longer_in_a_shared_store(tmp_path, is_shared, days):
    async with open_test_node(settings={"blobs": {"url": store_url(tmp_path)}} if is_shared else None) as node:
        ref = await node.client.put_blob(b"1")
        await advance_days(node, days - 1)
        assert await node.node.blobs.open("default", ref) is not None
        await advance_days(node, 1)
        assert await node.node.blobs.open("default", ref) is None


async def test_a_deleted_tenants_blobs_stay_in_a_shared_store_for_the_usual_week(tmp_path):
    url = store_url(tmp_path / "blobs")
    async with open_callers(tmp_path, blobs={"url": url}) as callers:
        await callers.ok("POST", "/v1/blobs", b"old", tenant="acme")
        await advance_days(callers.node, 3)
        await callers.ok("POST", "/v1/blobs", b"new", tenant="acme")
        assert len(names_in(url)) == 3
        await callers.ok("DELETE", "/v1/tenants/acme")
        await callers.node.advance(s=60)
        for _ in range(2):
            await callers.node.node.tenants.wipe()
        await advance_days(callers.node, 6)
        assert len(blobs_in(url)) == 2
        await advance_days(callers.node, 4)
        assert names_in(url) == []
