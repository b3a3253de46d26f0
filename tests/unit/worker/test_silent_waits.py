"""A wait without a deadline of its own logs a warning, and ends if it never can succeed."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy as sa
from structlog.testing import capture_logs

from tests.unit.worker.test_command import until
from wheelsched.client import Client
from wheelsched.client.transport import Answer
from wheelsched.core.errors import Unavailable
from wheelsched.outbox import Outbox, Relay, deadlines
from wheelsched.worker.payloads import producer

pytestmark = pytest.mark.blocking_allowed


def test_a_call_on_a_stalled_loop_warns_and_ends_when_the_loop_is_closed(monkeypatch):
    monkeypatch.setattr(producer, "LOOP_CHECK_S", 0.01)
    with capture_logs() as events, ThreadPoolExecutor(1) as thread, closing(asyncio.new_event_loop()) as loop:
        waiting = thread.submit(producer._result_from, loop, Future())
        until(lambda: events)
    assert events[0]["event"] == "client_loop_blocked" and "closed" in str(waiting.exception())


def test_a_wait_for_a_job_warns_once_during_an_outage(monkeypatch, caplog):
    client, statuses = Client(), iter(["QUEUED", *[None] * 12, "SUCCEEDED"])

    async def call(*_, **__):
        if (status := next(statuses)) is None:
            raise Unavailable("no leader")
        return Answer(200, b'{"job_id":"j","queue":"q","status":"%b","fire_at":"2027-01-01T00:00:00Z"}' % status.encode())

    async def skip(_):
        pass

    monkeypatch.setattr(client._noun._transport, "call", call)
    monkeypatch.setattr(client._noun._transport, "pause", skip)
    client.jobs.wait("j")
    assert caplog.messages == ["still waiting for j: no leader"]


@pytest.mark.slow
def test_a_frozen_database_makes_flush_warn_and_a_relay_stop_opening_connections(tmp_path, monkeypatch):
    outbox, thaw = Outbox(engine := sa.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sa.NullPool)), threading.Event()
    outbox.create_table()
    sa.event.listen(engine, "begin", lambda _: thaw.wait(60))
    monkeypatch.setattr(deadlines, "TRANSACTION_S_MAX", 0.05)
    monkeypatch.setattr(deadlines, "ABANDONED_MAX", 1)
    with capture_logs() as events, ThreadPoolExecutor(1) as thread, (relay := Relay(outbox, lease_s=0.05)).running():
        flushing = thread.submit(Relay(outbox).flush)
        until(lambda: "outbox_database_slow" in str(events) and "connections to the database are blocked" in str(events))
        assert relay._liveness_problem() is not None
        thaw.set()
        until(lambda: relay._liveness_problem() is None)
    assert flushing.result() == 0
