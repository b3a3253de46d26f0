"""What each page's examples must have done, since a recipe can exit cleanly and do nothing.

`test_pages.py` follows a page, and then calls its check with the reader and a client of the page's node. A check also runs the handlers
that its page only defines. It does not repeat the page's own assertions.
"""

import gzip
import os
import re
import sqlite3
import sys
import time
from contextlib import closing
from fractions import Fraction
from pathlib import Path
from unittest.mock import patch

from http_calls import wait_until

from wheelsched.client import Client, NewJob
from wheelsched.webhooks import signed

PATIENCE_S = 120
# Maps a page's path below docs/, without its suffix, to its check.
EFFECTS = {}
# These pages' recipes need faults or a virtual clock, so the tests in tests/integration/recipes check them.
WITH_RECIPE_TESTS = ("start/guarantees", "guides/queues", "start/retries", "guides/steps")


def effect_of(page):
    return lambda check: EFFECTS.setdefault(page, check)


def jobs_in(client, queue, **filters):
    return list(client.jobs.iterate(queue=queue, **filters))


@effect_of("guides/batches")
def batches(reader, client):
    wait_until(lambda: len(jobs_in(client, "readings", status="SUCCEEDED")) == 2, timeout_s=PATIENCE_S)
    with closing(sqlite3.connect("readings.db", timeout=60)) as db:
        assert sorted(db.execute("SELECT value FROM readings")) == [(20.5,), (21.0,)]


def result_of(client, job):
    return client.jobs.wait(job, timeout_s=PATIENCE_S).result


def results_in(client, queue, **filters):
    return sorted(result_of(client, job) for job in jobs_in(client, queue, **filters))


def delay_s_of(job):
    """Return how long after its creation a job is due, to the nearest minute."""
    return round((job.run_at - job.created_at).total_seconds() / 60) * 60


def wait_for_schedule(client, name):
    wait_until(lambda: name in [schedule.name for schedule in client.schedules.list()], timeout_s=PATIENCE_S)
    return client.schedules.get(name)


def rows_of(database, table):
    with closing(sqlite3.connect(database)) as connection:
        return connection.execute(f"SELECT * FROM {table}").fetchall()


@effect_of("reference/http")
def check_api(reader, client):
    done, cancelled = jobs_in(client, "letters")
    assert (done.payload, done.status, done.result) == ({"to": "ada"}, "SUCCEEDED", "sent")
    assert (cancelled.labels, cancelled.status) == ({"campaign": "autumn"}, "CANCELLED")
    settings = client.queues.get("letters").settings
    assert (settings.max_concurrency, settings.rate_per_s) == (20, 5)
    assert client.schedules.get("digest").time_zone == "Europe/Berlin"
    (flow,) = jobs_in(client, "etl")
    assert client.jobs.get(flow.job_id).tasks["load"].status == "BLOCKED"
    assert client.get_blob(re.search(r"blob_\w+", reader.shown)[0]) == b"abc"
    assert [token.name for token in client.tokens.list()] == ["shop"]


@effect_of("operate/backups")
def check_backups(reader, client):
    assert any(path.is_file() for path in Path("backup").rglob("*"))  # The page itself verifies them.


@effect_of("guides/callbacks")
def check_callbacks(reader, client):
    paid, form, flow = sorted((job for job in jobs_in(client, "hooks") if job.flow_task is None), key=lambda job: job.created_at)
    assert (paid.target["url"], paid.payload, delay_s_of(paid)) == ("http://127.0.0.1:9000/paid", {"order": 4711}, 600)
    assert form.target["body"] == "order=4711&paid=1"
    assert "https://new.example.com/v2" in str(client.queues.get("hooks").settings.callback_rewrites)
    secret, receive = "whsec_dGVzdA==", sys.modules["receiver"].receive
    headers = signed(b"{}", idempotency_key="paid-1", at_s=int(time.time()), secrets=[secret])
    with patch.dict(os.environ, SIGNING_SECRET=secret):
        assert (receive(b"{}", headers), receive(b"[]", headers)) == (204, 401)
    assert client.jobs.get(flow.job_id).tasks["report"].when == "failed"
    partners = client.queues.get("partners").settings
    assert (partners.rate_per_key_per_s, partners.max_concurrency_per_key) == (5, 2)
    assert [job.job_key for job in jobs_in(client, "partners")] == ["127.0.0.1"]


@effect_of("switch/celery")
def check_celery(reader, client):
    (job,) = jobs_in(client, "celery")
    assert (job.labels["task"], job.status) == ("shop.remind", "SCHEDULED")
    assert abs(delay_s_of(job) - 86_400) <= PATIENCE_S
    assert wait_for_schedule(client, "mail.shop.digest").time_zone == "Europe/Berlin"
    result_of(client, client.schedules.run("mail.shop.digest"))
    assert set(results_in(client, "mail", labels={"task": "shop.send"})) == {"sent Digest to ada", "sent Digest to bob"}
    assert [job.timeout_s for job in jobs_in(client, "payments")] == [30]


@effect_of("operate/cluster")
def check_cluster(reader, client):
    assert re.search(r"^n1 +active +up ", reader.shown, re.MULTILINE)


@effect_of("guides/encryption")
def check_encryption(reader, client):
    job = sys.modules["vault"].last_digits.delay("4111 1111 1111 1234")
    stored = client.request("GET", f"/v1/jobs/{job.job_id}")
    assert b"wheelsched.codec" in stored and b"4111 1111" not in stored


@effect_of("operate/erase")
def check_erase(reader, client):
    assert "no node kept deleted data" in reader.shown
    kept = b'{"tenant": "bolt", "payload": 1.10}\n'
    (path := Path("archive/date=2026-11-05/n1-1.jsonl.gz")).parent.mkdir(parents=True)
    path.write_bytes(gzip.compress(b'{"tenant": "acme"}\n' + kept))
    sys.modules["erase_from_archive"].erase("archive", "acme")
    assert list(path.parent.iterdir()) == [path] and gzip.decompress(path.read_bytes()) == kept


@effect_of("guides/events")
def check_events(reader, client):
    (job,) = jobs_in(client, "letters")
    assert reader.names["event"].subject == job.job_id
    assert reader.names["versions"] == {job.job_id: job.version}
    sinks = {sink.name: {kind.rpartition(".")[2] for kind in sink.types} for sink in client.sinks.list()}
    assert sinks == {"warehouse": {"succeeded", "dead"}, "oncall": {"trouble", "dead", "skipped"}}


@effect_of("guides/flows")
def check_flows(reader, client):
    assert [(job.timeout_s, job.retry["max_attempts"]) for job in jobs_in(client, "charge")] == [(7200, 3)] * 2
    (mail,) = jobs_in(client, "mail", labels={"task": "shop.thank"})
    assert (mail.result, mail.priority, mail.retry["max_attempts"]) == ("thanked ada", "bulk", 1)
    assert results_in(client, "notify") == ["shipping is SUCCEEDED"]
    (cleared,) = [job for job in jobs_in(client, "billing") if job.trigger == "manual"]

    def statuses():
        return {name: task.status for name, task in client.jobs.get(cleared.job_id).tasks.items()}

    expected = {"rollup": "QUEUED", "rates": "QUEUED", "invoices": "BLOCKED", "mails": "BLOCKED"}
    wait_until(lambda: statuses() == expected, timeout_s=PATIENCE_S)
    reports = results_in(client, "report", labels={"task": "album.report"})
    assert reports == ["holiday: 3 of 3 files, 15 bytes", "trip: 1 of 1 files, 5 bytes"]
    assert results_in(client, "resize", labels={"task": "album.resize"}) == [5] * 4


@effect_of("guides/job-keys")
def check_job_keys(reader, client):
    assert sorted(job.job_key for job in jobs_in(client, "reminders", status="CANCELLED")) == ["invoice-7", "invoice-7", "invoice-8"]
    assert [job.job_key for job in jobs_in(client, "reindex")] == ["page-7"]
    ledger = client.queues.get("ledger").settings
    assert ledger.ordered_keys and not ledger.fair_keys and ledger.rate_per_key_per_s == 0.5


@effect_of("guides/jobs")
def check_jobs(reader, client):
    assert sorted((job.payload["to"], job.priority, job.status == "CANCELLED") for job in jobs_in(client, "letters")) == [
        ("ada", "critical", True),
        ("ada", "default", False),
        ("bob", "default", False),
        ("eve", "default", False),
        ("oncall", "critical", False),
    ]
    (report,) = jobs_in(client, "report")
    assert (delay_s_of(report), report.timing["window_s"]) == (86_400, 3600)
    assert jobs_in(client, "invoices") == []
    assert NewJob("sums", Fraction(1, 3)).payload_raw == b'"1/3"'
    (scan,) = jobs_in(client, "scans")
    assert client.jobs.payload(scan.job_id) == Path("scan.bin").read_bytes()


@effect_of("operate/monitoring")
def check_monitoring(reader, client):
    assert client.queues.get("letters").pause.note == "the relay is moving"  # Resuming all queues has kept this earlier pause.
    assert "the relay is moving" in reader.shown
    assert len(jobs_in(client, "letters")) == 1


@effect_of("operate/notifications")
def check_notifications(reader, client):
    assert reader.shown.startswith("done with ")  # The check prints nothing while all is well.


@effect_of("guides/outbox")
def check_outbox(reader, client):
    wait_until(lambda: not rows_of("store.sqlite3", "wheelsched_outbox"), timeout_s=PATIENCE_S, every_s=0.2)
    assert results_in(client, "shipping", labels={"task": "store.ship"}) == ["shipped order 7"]


@effect_of("guides/changing-functions")
def check_changing_functions(reader, client):
    assert "the schedule invoice-17 cannot run 'shop.invoice' on the queue invoices: the application has no such handler" in reader.shown
    assert result_of(client, client.schedules.run("invoice-17")) == "billed 17"


@effect_of("switch/python-queues")
def check_apscheduler_guide(reader, client):
    with reader.names["worker_thread"]():
        wait_for_schedule(client, "bot.bot.tidy")
        assert [result_of(client, client.schedules.run(name)) for name in ("bot.bot.tidy", "7-stand-up")] == ["tidied", "told 7: stand-up"]
    (dentist,) = jobs_in(client, "bot", job_key="7:dentist")
    assert (dentist.status, dentist.retry["max_attempts"]) == ("SCHEDULED", 1)
    stored = {each.name: (each.time_zone, each.overlap, each.retry["max_attempts"]) for each in client.schedules.list()}
    assert stored == dict.fromkeys(["7-stand-up", "bot.bot.tidy"], ("Europe/Berlin", "forbid", 1))


@effect_of("start/schedules")
def check_schedules(reader, client):
    for name, team in {"reports.reports.digest": "everyone", "digest": "sales"}.items():
        wait_for_schedule(client, name)
        assert result_of(client, client.schedules.run(name)) == f"sent to {team}"
    stored = {schedule.name: schedule for schedule in client.schedules.list()}
    assert stored.keys() == {"reports.reports.digest", "digest", "invoice-17", "report", "payroll"}
    assert stored["invoice-17"].time_zone == "Asia/Tokyo"
    assert [str(day) for day in stored["payroll"].skip_dates] == ["2027-12-24", "2027-12-31"]
    triggers = [job.trigger for job in jobs_in(client, "exports", schedule="report")]
    assert (triggers.count("manual"), triggers.count("backfill")) == (1, 0)  # The backfill was a dry run.


@effect_of("start/tasks")
def check_tasks(reader, client):
    *run, cancelled = jobs = jobs_in(client, "loans", labels={"task": "loans.due_date"})
    assert [result_of(client, job) for job in run] == ["2027-03-29", "2027-03-15"]
    assert (cancelled.status, cancelled.job_key) == ("CANCELLED", "loan-7")
    assert {client.jobs.get(job.job_id).retry["max_attempts"] for job in jobs} == {3}


@effect_of("start/testing")
def check_testing(reader, client):
    assert "3 passed" in reader.shown
    assert jobs_in(client, "mail") == []  # The page's tests have used their own nodes.


@effect_of("start/workers")
def check_workers(reader, _client):
    with Client(data_dir="jobs") as client:
        result_of(client, sys.modules["shop"].digest.delay())
        assert results_in(client, "mail", labels={"task": "shop.send"}) == ["sent to ada", "sent to bob", "sent to eve"]
    reports = sys.modules["reports"]
    reports.create_tables()
    with reports.app.running_eagerly():
        reports.report.delay("March")
    assert rows_of("reports.db", "reports") == [("March",)]


@effect_of("reference/metrics")
def check_metrics_reference(reader, client):
    assert re.search(r"^wheelsched_ready\S* 1", reader.shown, re.MULTILINE)


@effect_of("operate/deploying")
def check_deploying(reader, client):
    assert re.search(r"^wheelsched \d.*^\w+ +data directory ", reader.shown, re.MULTILINE | re.DOTALL)
