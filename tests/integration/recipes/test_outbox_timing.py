"""What becomes of rows that wait in the outbox of `docs/guides/outbox.md` while no relay runs."""

import pytest

from wheelsched.outbox import Relay

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]


@pytest.fixture
def store(node, recipe):
    names = recipe("guides/outbox", "ship", module="outbox")
    names["outbox"]._now = lambda: node.now  # With a clock of its own, the test node does not relay it.
    yield names
    names["engine"].dispose()


def add(store, order, **options):
    with store["engine"].begin() as connection:
        store["outbox"].add(connection, store["ship"].options(**options).new(order))


def test_a_row_that_is_relayed_after_its_start_deadline_is_skipped(node, store):
    add(store, 1, start_deadline_s=30)
    add(store, 2, start_deadline_s=30, delay_s=10)
    add(store, 3, start_deadline_s=30, delay_s=50)
    node.advance(s=60)
    assert Relay(store["outbox"], node.client).flush() == 3
    node.advance(s=1)
    assert [end.result for end in node.work_off(store["app"])] == ["shipped order 3"]
    assert sorted(job.status for job in node.jobs()) == ["SKIPPED", "SKIPPED", "SUCCEEDED"]


@pytest.mark.parametrize(("options", "rejected_count"), [({"idempotency_key": "7"}, 1), ({"job_key": "7", "on_conflict": "keep"}, 0)])
def test_a_job_key_collapses_delayed_rows_that_an_idempotency_key_rejects(node, store, options, rejected_count):
    for _ in range(2):
        add(store, 7, delay_s=60, **options)
        node.advance(s=1)
    Relay(store["outbox"], node.client).flush()
    node.advance(s=60)
    assert [end.result for end in node.work_off(store["app"])] == ["shipped order 7"]
    assert len(store["outbox"].rejected()) == rejected_count


def test_a_relayed_job_expires_on_time_and_a_repeat_of_its_row_counts_as_delivered(node, store):
    for _ in range(2):
        add(store, 7, idempotency_key="7", retention_s=3_600)
        assert Relay(store["outbox"], node.client).flush() == 1
        node.work_off(store["app"])
        node.advance(s=7_200)
        assert (node.jobs(), store["outbox"].rejected()) == ([], [])


def test_a_row_whose_key_belongs_to_a_discarded_job_is_rejected(node, store):
    add(store, 7, idempotency_key="7")
    Relay(store["outbox"], node.client).flush()
    (ended,) = node.work_off(store["app"])
    node.client.jobs.discard(ended.job.job_id, finished=True)
    add(store, 7, idempotency_key="7")
    assert Relay(store["outbox"], node.client).flush() == 0
    assert ["discarded" in row.error for row in store["outbox"].rejected()] == [True]
