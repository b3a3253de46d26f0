"""A child can have its parent's job key. It then counts towards the key's limits, but never conflicts with a job."""

import pytest

from tests.integration.fan_out.conftest import open_api
from wheelsched.core import limits


async def fan_out(api, count, job_key="acme"):
    parent = await api.parent("sync", job_key=job_key)
    return parent, await api.children(parent, count, "sync", job_key=job_key)


async def test_a_keys_concurrency_holds_inside_a_fan_out(api):
    await api.ok("PUT", "/v1/queues/sync", {"max_concurrency_per_key": 1})
    parent, children = await fan_out(api, 3)
    await api.close(parent)
    assert [job["job_id"] for job in await api.listed(parent, "&queue=sync&job_key=acme")] == children
    for job_id in (*children, parent):
        (claimed,) = await api.claim("sync", 5)
        assert (claimed["job_id"], claimed["job_key"]) == (job_id, "acme")
        await api.check()
        await api.end(claimed)


async def test_a_flow_or_a_nested_parent_can_have_the_key_too(api):
    outer = await api.parent("sync", job_key="acme", when=None)
    inner = await api.parent("sync", job_key="acme", parent=outer, when=None)
    await api.child(inner, "sync", job_key="acme", tasks={"pages": {}})
    for parent in (inner, outer):
        await api.close(parent)
    await api.run("pages", "fatal_failure")
    await api.node.advance(s=1)
    await api.ok("POST", f"/v1/jobs/{outer}:redrive")
    await api.node.advance(s=1)
    await api.check()
    await api.run("pages")
    assert [(await api.run("sync"))["job_id"] for _ in range(2)] == [inner, outer]


@pytest.mark.parametrize("count", [3, 12])
async def test_children_neither_conflict_nor_count_towards_the_limit_of_replace(api, monkeypatch, count):
    monkeypatch.setattr(limits, "REPLACED_JOBS_MAX", 2)
    parent, children = await fan_out(api, count)
    await api.close(parent)
    job = {"queue": "sync", "job_key": "acme"}
    assert (await api.ok("POST", "/v1/jobs", job | {"on_conflict": "keep"}))["job_id"] == parent
    first, _ = [(await api.ok("POST", "/v1/jobs", job | {"on_conflict": "replace"}))["job_id"] for _ in range(2)]
    assert await api.status(first) == "CANCELLED"
    assert {await api.status(child) for child in children} == {"QUEUED"}


async def test_replacing_an_open_parent_cancels_its_children(api):
    _, children = await fan_out(api, 2)
    await api.parent("sync", job_key="acme", on_conflict="replace")
    await api.node.advance(s=1)
    assert {await api.status(child) for child in children} == {"CANCELLED"}


@pytest.mark.parametrize(
    ("queue", "job_key", "is_ordered", "words"),
    [("sync", "other", False, "only its parent's"), ("pages", "acme", False, "only its parent's"), ("sync", "acme", True, "ordered_keys")],
)
async def test_any_other_key_is_rejected(api, queue, job_key, is_ordered, words):
    await api.ok("PUT", "/v1/queues/sync", {"ordered_keys": is_ordered})
    parent = await api.parent("sync", job_key="acme")
    response = await api.call("POST", "/v1/jobs", {"queue": queue, "parent": parent, "job_key": job_key})
    assert response.status == 400 and words in response.json["detail"]
    assert await api.counts(parent) == {}


async def test_format_8_rejects_a_childs_key():
    async with open_api(cluster={"group_count": 2, "format_max": 8}) as api:
        parent = await api.parent("sync", job_key="acme")
        assert await api.outcome("POST", "/v1/jobs", {"queue": "sync", "parent": parent, "job_key": "acme"}) == "unavailable"
