"""A handler's idempotency key makes its work happen once, however often its job runs."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from wheelsched.worker import App

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]


def total():
    with closing(sqlite3.connect("credits.db")) as db:
        return db.execute("SELECT sum(amount) FROM credits").fetchone()[0]


@pytest.mark.parametrize("options", [{}, {"job_key": "ada"}, {"window_s": 30}], ids=["plain", "ordered", "flexible"])
def test_a_job_is_credited_once_whatever_makes_it_run_again(node, recipe, options):
    client = node.client

    def attempt():
        """Run the recipe as a new worker would: loaded afresh, and called in another thread."""
        node.advance(s=60)
        (job,) = client.claim("credits", lease_s=5)
        with ThreadPoolExecutor() as threads:
            threads.submit(recipe("start/guarantees", "credit")["credit"], job.idempotency_key, job.payload).result()
        return job.lease_token

    client.queues.set("credits", ordered_keys="job_key" in options, retry={"max_attempts": 10, "max_backoff_s": 10})
    job_id = client.jobs.create("credits", 10, idempotency_key="first", **options).job_id
    attempt()  # This worker dies, and its lease expires.
    node.crash_and_restart()
    client.release(attempt())
    client.release(attempt(), delay_s=20)
    client.complete(attempt(), "retryable_failure", retry_after_s=3600)
    client.jobs.run(job_id)
    client.complete(attempt(), "fatal_failure")
    client.jobs.redrive(job_id)
    client.complete(attempt(), "fatal_failure")
    client.dead_letters.redrive("credits", "all", spread_s=3600)
    client.jobs.set(job_id, delay_s=10)
    client.complete(attempt())
    assert total() == 10

    client.jobs.create("credits", 10, **options)
    attempt()
    assert total() == 20


def test_steps_that_extend_the_key_are_each_credited_once(node, recipe):
    app, credit = App(), recipe("start/guarantees", "credit")["credit"]

    @app.task("credits")
    def handle(job):
        def bonus():
            credit(f"{job.idempotency_key}/bonus", 1)
            if job.attempt == 1:
                raise ConnectionError

        job.step_blocking("salary", lambda: credit(f"{job.idempotency_key}/salary", 10))
        job.step_blocking("bonus", bonus)

    handle.create_blocking(retry={"initial_backoff_s": 0})
    assert [end.outcome for end in node.work_off(app)] == ["retryable_failure", "succeeded"]
    assert total() == 11
