"""A worker with only the `work` scope reads its running job's children and upstream results, and nothing else."""

from __future__ import annotations

import pytest

from tests.harness.callers import open_callers


class Scene:
    """A worker in the tenant acme that holds the leases of a parent and of a flow's second task."""

    async def set_up(self, callers):
        self.callers, self.token = callers, await callers.token("work")
        self.parent = await self.create("parents", wait_for_children=True)
        self.child = await self.create("children", parent=self.parent)
        await self.admin("POST", f"/v1/jobs/{self.parent}:close")
        self.flow = await self.create("flows", tasks={"first": {}, "second": {"after": ["first"]}})
        await self.finish(await self.claim("children"), "of the child")
        first = await self.claim("first")
        await self.finish(first, "of the first task")
        self.first, self.of_parent, self.of_task = first["job_id"], await self.claim("parents"), await self.claim("second")
        return self

    async def admin(self, method, path, body=None):
        return await self.callers.ok(method, path, body, tenant="acme")

    async def create(self, queue, **fields):
        return (await self.admin("POST", "/v1/jobs", {"queue": queue} | fields))["job_id"]

    async def claim(self, queue):
        return (await self.admin("POST", f"/v1/queues/{queue}:claim"))["jobs"][0]

    async def finish(self, claimed, result=None):
        await self.admin("POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": "succeeded", "result": result})

    async def read(self, claimed, path, token=None):
        return await self.callers.call("GET", f"/v1/jobs{path}", token=token or self.token, Wheelsched_Lease=claimed["lease_token"])


@pytest.fixture
async def scene(tmp_path):
    async with open_callers(tmp_path, cluster={"group_count": 1}) as callers:
        yield await Scene().set_up(callers)


async def test_a_lease_reads_children_and_upstream_results(scene):
    listed = await scene.read(scene.of_parent, f"?parent={scene.parent}&status=SUCCEEDED")
    assert [child["result"] for child in listed.json["jobs"]] == ["of the child"]
    assert (await scene.read(scene.of_parent, f"/{scene.child}")).json["result"] == "of the child"
    assert (await scene.read(scene.of_task, f"/{scene.flow}")).json["tasks"]["first"]["job_id"] == scene.first
    assert (await scene.read(scene.of_task, f"/{scene.first}")).json["result"] == "of the first task"


async def test_a_lease_reads_nothing_else(scene):
    other = await scene.create("parents")
    for claimed, paths in (
        (scene.of_parent, ("", "?queue=children", f"/{other}", f"/{other}?wait_s=1", f"/{scene.flow}", f"/{scene.first}")),
        (scene.of_task, (f"?parent={scene.parent}", f"/{scene.parent}", f"/{scene.child}", f"/{other}", f"/{scene.first}/logs")),
    ):
        assert [(await scene.read(claimed, path)).status for path in paths] == [403] * len(paths)
    for path in (f"/v1/jobs?parent={scene.parent}", f"/v1/jobs/{scene.child}"):
        response = await scene.callers.call("GET", path, token=scene.token)
        assert (response.status, "needs the scope read" in response.text) == (403, True)


async def test_a_lease_needs_the_work_scope_in_its_own_tenant_and_ends_with_its_attempt(scene):
    paths, callers = (f"?parent={scene.parent}", f"/{scene.child}"), scene.callers
    for token, status in ((await callers.token("produce"), 403), (await callers.token("work", tenant="bolt"), 409)):
        assert [(await scene.read(scene.of_parent, path, token)).status for path in paths] == [status, status]
    await scene.admin("POST", f"/v1/attempts/{scene.of_parent['lease_token']}:release")
    await scene.claim("parents")
    assert [(await scene.read(scene.of_parent, path)).status for path in paths] == [409, 409]
    reader = await callers.token("work", "read")
    assert [(await scene.read(scene.of_parent, path, reader)).status for path in paths] == [200, 200]


async def test_private_queues_and_a_restriction_to_queues_still_apply(scene):
    restricted = await scene.callers.token("work", queues=["parents"])
    assert (await scene.read(scene.of_parent, f"/{scene.child}", restricted)).status == 404
    assert (await scene.read(scene.of_parent, f"?parent={scene.parent}&queue=children", restricted)).status == 403
    await scene.admin("PUT", "/v1/queues/children", {"private": True})
    assert "result" not in (await scene.read(scene.of_parent, f"/{scene.child}")).json
