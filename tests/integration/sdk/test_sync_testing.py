"""`SyncTestNode` and the fixture `wheelsched_sync`, as an application's tests use them."""

from __future__ import annotations

import asyncio
import os
import threading
import unittest
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.harness.links import free_ports
from wheelsched.client import AsyncClient, Client
from wheelsched.core.errors import Unavailable
from wheelsched.outbox import Outbox
from wheelsched.testing import SyncTestNode, open_test_node
from wheelsched.worker import App, Job, Retry

NOWHERE = f"http://127.0.0.1:{free_ports(1)[0]}"
app = App(NOWHERE, token="wst_of_production")
client = Client(NOWHERE, retries=0)


@dataclass
class Invoice:
    number: int
    due: datetime


@app.task("mail", name="remind")
def remind(job: Job[Invoice]) -> int:
    return job.payload.number


@app.task("mail", name="thank")
def thank(job: Job) -> int:
    return threading.get_ident()


@app.task("fan-out")
async def fan_out(job: Job) -> None:
    await thank.create()
    thank.create_blocking()
    client.jobs.create("other")


@app.task("flaky")
def flaky(job: Job) -> None:
    if job.attempt == 1:
        raise Retry(after_s=60)


@app.task("hourly", every_s=3600)
def hourly(job: Job) -> str:
    return "ran"


def test_clients_and_apps_from_import_time_use_the_node_only_while_it_is_open() -> None:
    url_before, threads_before = os.environ.get("WHEELSCHED_URL"), set(threading.enumerate())
    for _ in range(2):
        with SyncTestNode() as node:
            client.jobs.create("other", 1)
            thank.create_blocking(2)
            asyncio.run(AsyncClient(NOWHERE).jobs.create("other", 3))
            assert sorted(job.payload for job in node.jobs()) == [1, 2, 3]
            assert os.environ["WHEELSCHED_URL"] == node.url
    assert os.environ.get("WHEELSCHED_URL") == url_before
    assert not [thread for thread in set(threading.enumerate()) - threads_before if thread.name.startswith("wheelsched test")]
    with pytest.raises(RuntimeError, match="not open"):
        node.advance(s=1)
    with pytest.raises(Unavailable, match="cannot connect"):
        client.jobs.create("other")


def test_plain_handlers_run_in_the_tests_thread_and_async_ones_may_block(wheelsched_sync: SyncTestNode) -> None:
    fan_out.create_blocking()
    assert [end.result for end in wheelsched_sync.work_off(app)] == [None, threading.get_ident(), threading.get_ident()]
    wheelsched_sync.assert_created("other", count=1, status="QUEUED")


def test_a_delay_and_a_retry_are_exact_and_survive_a_crash(wheelsched_sync: SyncTestNode) -> None:
    flaky.create_blocking(delay_s=10)
    wheelsched_sync.advance(s=9.999)
    assert wheelsched_sync.work_off(app) == []
    wheelsched_sync.advance(s=0.001)
    assert [end.status for end in wheelsched_sync.work_off(app)] == ["RETRYING"]
    wheelsched_sync.crash_and_restart()
    wheelsched_sync.advance(s=timedelta(minutes=1))
    assert [end.status for end in wheelsched_sync.work_off(app)] == ["SUCCEEDED"]


def test_a_time_computed_from_the_real_clock_is_due_after_advancing_that_far(wheelsched_sync: SyncTestNode) -> None:
    while datetime.now(UTC) < wheelsched_sync.now + timedelta(milliseconds=5):
        pass
    thank.create_blocking(run_at=datetime.now(UTC) + timedelta(days=3))
    assert wheelsched_sync.work_off(app) == []
    wheelsched_sync.advance(s=3 * 86_400)
    assert len(wheelsched_sync.work_off(app)) == 1


def test_a_chosen_start_is_kept() -> None:
    with SyncTestNode(start="2020-01-01T00:00:00Z") as node:
        thank.create_blocking(run_at="2020-01-02T00:00:00Z")
        assert (node.now, node.work_off(app)) == (datetime(2020, 1, 1, tzinfo=UTC), [])


def test_assert_created_matches_task_payload_and_attributes(wheelsched_sync: SyncTestNode) -> None:
    invoice = Invoice(7, datetime(2030, 1, 1, tzinfo=UTC))
    job = remind.create_blocking(invoice, priority="bulk")
    assert wheelsched_sync.assert_created(remind, payload=invoice, priority="bulk").job_id == job.job_id
    assert wheelsched_sync.assert_created("mail", payload={"number": 7, "due": invoice.due}, count=1).job_id == job.job_id
    assert wheelsched_sync.assert_created(thank, count=0) is None
    for task, wrong in [(thank, {}), (remind, {"count": 0}), (remind, {"count": 2}), (remind, {"priority": "critical"})]:
        with pytest.raises(AssertionError):
            wheelsched_sync.assert_created(task, **wrong)
    with pytest.raises(AssertionError, match=r"(?s)'number': 8.*0 of 1 do.*'number': 7"):
        wheelsched_sync.assert_created(remind, payload=Invoice(8, invoice.due))
    with pytest.raises(TypeError, match="no attribute 'delay'"):
        wheelsched_sync.assert_created(remind, delay=1)


def test_schedules_are_stored_only_on_request(wheelsched_sync: SyncTestNode) -> None:
    for schedules, results in [(False, []), (True, []), (True, ["ran"]), (True, ["ran"])]:
        assert [end.result for end in wheelsched_sync.work_off(app, schedules=schedules)] == results
        wheelsched_sync.advance(s=3600)


async def test_the_async_node_stores_schedules_too() -> None:
    async with open_test_node() as node:
        await node.work_off(app, schedules=True)
        await node.advance(s=3600)
        assert [end.result for end in await node.work_off(app)] == ["ran"]


@pytest.mark.slow
def test_outbox_rows_are_relayed_with_delays_on_the_virtual_clock(wheelsched_sync: SyncTestNode, tmp_path: Path) -> None:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sa.NullPool)
    outbox, chained = Outbox(engine), App(NOWHERE)
    outbox.create_table()

    def commit(*arguments: object, **options: object) -> None:
        with engine.begin() as connection:
            outbox.add(connection, count_down.new(*arguments, **options))

    @chained.task("count")
    def count_down(job: Job) -> int:
        if job.payload:
            commit(job.payload - 1)
        return job.payload

    wheelsched_sync.advance(s=86_400)
    commit(2, delay_s=60)
    assert wheelsched_sync.work_off(chained) == []
    wheelsched_sync.advance(s=60)
    assert [end.result for end in wheelsched_sync.work_off(chained)] == [2, 1, 0]
    commit(0, idempotency_key="twice")
    commit(1, idempotency_key="twice")
    with pytest.raises(AssertionError, match="idempotency-key-reused"):
        wheelsched_sync.work_off(chained)


def test_create_on_commit_without_django_names_the_remedy() -> None:
    with pytest.raises(RuntimeError, match="INSTALLED_APPS"):
        thank.create_on_commit()


class InUnittest(unittest.TestCase):
    def test_the_node_is_entered_as_a_context(self) -> None:
        node = self.enterContext(SyncTestNode())
        thank.create_blocking()
        self.assertEqual([end.status for end in node.work_off(app)], ["SUCCEEDED"])


def test_a_task_finds_its_unfinished_jobs_by_key_in_synchronous_code():
    remind = App().task("mail")(lambda job: None)
    with SyncTestNode(settings={"cluster": {"group_count": 1}}):
        late, early, _ = (remind.create_blocking(job_key=key, delay_s=delay_s) for key, delay_s in (("a", 9), ("a", 5), ("b", 1)))
        assert [job.job_id for job in remind.find_blocking(job_key="a")] == [early.job_id, late.job_id]
