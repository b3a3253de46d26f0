"""The stored schedule in `docs/start/schedules.md`, run as it is printed, keeps its function's options."""

import sys
from types import SimpleNamespace

import pytest

from tests.harness.pages import ROOT, blocks_of

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.fixture
def guide(node, recipe, monkeypatch):
    """Store the guide's schedule, advance to its first run, and return the guide's app and client."""
    reports = SimpleNamespace(**recipe("start/schedules", "digest", module="reports"))
    monkeypatch.setitem(sys.modules, "reports", reports)
    (block,) = (block for block in blocks_of(ROOT / "docs/start/schedules.md") if 'schedules.put("digest"' in block.text)
    exec(block.text, names := {})
    node.advance(to=names["client"].schedules.get("digest").next_runs[0])
    return reports.app, names["client"]


def test_a_run_has_the_name_timeout_priority_and_retries_of_its_function(node, guide):
    app, client = guide
    (end,) = node.work_off(app)
    run = client.jobs.get(end.job.job_id)
    assert (run.schedule, run.result) == ("digest", "sent to sales")
    assert (run.labels, run.timeout_s, run.priority, run.retry["max_attempts"]) == ({"task": "reports.digest"}, 9000, "critical", 1)


def test_a_run_with_one_attempt_does_not_run_again_after_its_worker_is_lost(node, guide):
    app, client = guide
    (lost,) = client.claim("reports", lease_s=30)
    node.advance(s=3600)
    assert node.work_off(app) == []
    dead = client.jobs.list(queue="reports", status="DEAD", labels={"task": "reports.digest"})
    assert [(job.job_id, job.attempt) for job in dead] == [(lost.job_id, 1)]


def test_a_customers_run_has_the_date_in_the_customers_zone(node, recipe, monkeypatch):
    invoices = SimpleNamespace(**recipe("start/schedules", "invoice", module="invoices"))
    monkeypatch.setitem(sys.modules, "invoices", invoices)
    (block,) = (block for block in blocks_of(ROOT / "docs/start/schedules.md") if "schedules.put_many(" in block.text)
    exec(block.text, {"client": node.client})
    node.advance(to="2027-04-02T00:00:00Z")
    (end,) = node.work_off(invoices.app)
    assert (end.result, end.job.max_attempts) == ("invoice for customer 17, dated 2027-04-01", 10)
    assert end.job.scheduled_for.isoformat() == "2027-03-31T23:00:00+00:00"
