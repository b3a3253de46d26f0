"""Requests that arrive late at real nodes, and what the SDK sends for them to a node of an earlier release."""

from __future__ import annotations

import time

import pytest
import sqlalchemy as sa

from tests.harness.process import MakeNode
from wheelsched.client import Client, JobFailed, NewJob
from wheelsched.outbox import Outbox, Relay

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(300)]


def relay_login_codes(client, folder):
    """Relay a job whose start deadline has passed in the outbox, and one whose deadline has not. Return both."""
    engine = sa.create_engine(f"sqlite:///{folder}/outbox.db")
    outbox = Outbox(engine)
    outbox.create_table()
    with engine.begin() as connection:
        outbox.add(connection, NewJob("late", start_deadline_s=1), NewJob("in-time", start_deadline_s=3_600))
    time.sleep(1.1)  # the outbox and the node both read the real clock
    assert (Relay(outbox, client).flush(), list(outbox.rejected())) == (2, [])
    engine.dispose()
    return [client.jobs.list(queue=queue).items[0] for queue in ("late", "in-time")]


def test_a_job_that_missed_its_start_deadline_in_an_outbox_is_skipped(make_node: MakeNode, tmp_path) -> None:
    with Client(make_node().start()) as client:
        late, _ = relay_login_codes(client, tmp_path)
        assert (len(client.claim("late")), len(client.claim("in-time"))) == (0, 1)
        with pytest.raises(JobFailed, match="SKIPPED"):
            client.jobs.wait(late)
