"""A token that is restricted to queues cannot replace another queue's work, however many jobs of other tasks have the key."""

from functools import partial

import pytest

from tests.harness.callers import ADMIN
from tests.harness.node import open_test_node
from wheelsched.client import AsyncClient
from wheelsched.core.errors import Forbidden
from wheelsched.services.jobs import linked_jobs


@pytest.mark.slow
async def test_a_replacement_is_checked_against_the_jobs_of_its_own_task(tmp_path, monkeypatch):
    monkeypatch.setattr(linked_jobs, "REPLACED_JOBS_MAX", 10)
    (tmp_path / "admin").write_text(ADMIN)
    auth = {"mode": "token", "admin_token_file": str(tmp_path / "admin")}
    async with open_test_node(serve=True, settings={"auth": auth}) as node, AsyncClient(node.url, token=ADMIN) as admin:
        for _ in range(11):
            await admin.jobs.create("shop", job_key="ada", delay_s=60, labels={"task": "import"})
        await admin.jobs.create("shop", job_key="ada", delay_s=120, labels={"task": "pay"}, tasks={"payments": {}})
        created = await admin.tokens.create("producer", scopes=["produce"], queues=["shop"])
        async with AsyncClient(node.url, token=created.token) as producer:
            replace = partial(producer.jobs.create, "shop", job_key="ada", on_conflict="replace")
            await replace(labels={"task": "send"})
            with pytest.raises(Forbidden, match="a job that this would replace"):
                await replace(labels={"task": "pay"})
