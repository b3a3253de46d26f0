"""The test node in a test that freezes time, as freezegun does."""

import time

import pytest

from wheelsched.testing import SyncTestNode


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_the_synchronous_node_responds_while_the_monotonic_clock_is_frozen(monkeypatch):
    with SyncTestNode() as node, monkeypatch.context() as patch:
        frozen = time.monotonic()
        patch.setattr(time, "monotonic", lambda: frozen)
        job = node.client.jobs.create("mail", delay_s=60)
        node.advance(s=60)
        assert node.client.jobs.get(job.job_id).status == "QUEUED"
