"""A handler whose token is restricted to queues is told why it cannot read its children or an upstream result."""

import pytest

from tests.harness.callers import ADMIN
from tests.harness.node import open_test_node
from wheelsched.client import AsyncClient, ResultUnavailable
from wheelsched.core.errors import Forbidden, NotFound
from wheelsched.worker.payloads.results import upstream_result
from wheelsched.worker.payloads.schema import Schema


@pytest.fixture
async def clients(tmp_path):
    """Yield an admin's client, and one that is restricted to the queues `shop-*`."""
    (tmp_path / "admin").write_text(ADMIN)
    auth = {"mode": "token", "admin_token_file": str(tmp_path / "admin")}
    async with open_test_node(serve=True, settings={"auth": auth}) as node, AsyncClient(node.url, token=ADMIN) as admin:
        created = await admin.tokens.create("shop", scopes=["work", "read"], queues=["shop-*"])
        async with AsyncClient(node.url, token=created.token) as restricted:
            yield admin, restricted


async def test_listing_children_without_their_queue_names_the_argument_to_pass(clients):
    admin, restricted = clients
    parent = await admin.jobs.create("shop-report", wait_for_children=True)
    child = await admin.jobs.create("shop-resize", parent=parent.job_id)
    with pytest.raises(Forbidden, match=r"pass the children's queue to job\.iterate_children"):
        await restricted.jobs.list(parent=parent.job_id)
    assert [job.job_id for job in (await restricted.jobs.list(parent=parent.job_id, queue="shop-resize")).items] == [child.job_id]


async def test_a_result_in_another_queue_is_not_just_reported_as_deleted(clients):
    admin, restricted = clients
    flow = await admin.jobs.create("shop-orders", tasks={"charge": {"queue": "pay"}})
    (claimed,) = await admin.claim("pay", wait_s=60)
    await admin.request("POST", f"/v1/attempts/{claimed.lease_token}:complete", {"outcome": "succeeded", "result": "receipt"})
    assert await admin.jobs.task_result(flow.job_id, "charge") == "receipt"
    with pytest.raises(NotFound, match="the token cannot access queue pay"):
        await restricted.jobs.task_result(flow.job_id, "charge")
    with pytest.raises(ResultUnavailable, match="the token cannot access queue pay"):
        await upstream_result(restricted, flow.job_id, "charge", Schema(str))
