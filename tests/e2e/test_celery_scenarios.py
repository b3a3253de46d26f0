"""Celery tasks that fail, exit or lose their result backend at awkward moments."""

import time
from contextlib import ExitStack

import pytest

from tests.harness.celery_workers import Shop, broker_url, get, jobs_of, running_redis, wait_for
from tests.harness.links import free_ports
from wheelsched.client import Client


class Scenarios:
    """Each public method returns whether its result was right. They share a worker until one of them stops it."""

    def __init__(self, shop, client):
        self._shop, self._client, self._worker = shop, client, None

    def _start_worker(self):
        if self._worker is None or self._worker.poll() is not None:
            self._worker = self._shop.start_worker("-Q", "celery", pool="solo", concurrency=1)

    def _run(self, task, *, stops_worker=False):
        self._start_worker()
        result = self._shop.app.send_task(task)
        wait_for(lambda: self._worker.poll() is not None or (not stops_worker and jobs_of(self._client, result)[0].finished_at), task)
        (job,) = jobs_of(self._client, result)
        if job.finished_at is None:
            self._client.jobs.cancel(job.job_id)
        return job

    def _rows_of(self, task):
        self._client.jobs.change_many("cancel", queue="rows")
        self._run(task)
        return {job.payload["args"][0] for job in self._client.jobs.iterate(queue="rows", status="QUEUED")}

    def failed_group_of_singletons(self):
        return self._rows_of("publish_singletons_twice") == set(range(20))

    def interrupted_group(self):
        return self._rows_of("publish_until_time_limit") >= set(range(19))

    def group_with_unused_opentelemetry(self):
        return get(self._shop.app.send_task("count_requests")) < 100

    def revoked_task_with_own_strategy(self):
        (result := self._shop.send("batched", "revoked", countdown=86_400)).revoke()
        wait_for(lambda: self._client.jobs.list(labels={"revoked": result.id}, status="SUCCEEDED").items, "the notice")
        return not self._shop.runs()["revoked"] and result.state == "REVOKED"

    def shutdown_after_task(self):
        return self._run("last", stops_worker=True).status == "SUCCEEDED"

    def exit_in_task(self):
        self._run("exit")
        later = self._shop.send("add", 1, 2)
        wait_for(lambda: self._worker.poll() is not None or later.ready(), "the exit or the next task")
        return self._worker.poll() is not None

    def shutdown_in_late_task(self):
        job = self._run("stop_worker", stops_worker=True)
        return job.finished_at is None and job.attempt >= 1

    def error_in_request(self):
        return self._run("with_failing_request").status == "SUCCEEDED"


NAMES = [name for name in vars(Scenarios) if not name.startswith("_")]


def test_the_scenarios_have_the_right_results(node, tmp_path):
    settings = {"imports": ["tests.support.celery_scenarios"], "broker_transport_options": {}}
    with Client(node.url) as client, Shop(broker_url(node.url), tmp_path, **settings) as shop:
        scenarios = Scenarios(shop, client)
        assert [name for name in NAMES if getattr(scenarios, name)()] == NAMES


@pytest.mark.parametrize("pool", ["threads", *(pytest.param(each, marks=pytest.mark.soak) for each in ("gevent", "prefork", "solo"))])
def test_a_late_task_that_calls_a_click_command_runs_once(node, tmp_path, pool):
    with Client(node.url) as client, Shop(broker_url(node.url), tmp_path, imports=["tests.support.celery_scenarios"]) as shop:
        shop.start_worker(pool=pool)
        result = shop.app.send_task("click_command")
        wait_for(lambda: jobs_of(client, result)[0].last_error, "the exit")
        assert (jobs_of(client, result)[0].status, shop.runs()["report"]) == ("DEAD", 1)


def test_a_late_task_runs_again_only_if_its_exit_status_is_a_failure(node, tmp_path):
    with Client(node.url) as client, Shop(broker_url(node.url), tmp_path, imports=["tests.support.celery_scenarios"]) as shop:
        shop.start_worker(pool="threads")
        results = [shop.app.send_task("late_exit", [status]) for status in (None, 0, 1, "no such file")]
        wait_for(lambda: all(jobs_of(client, result)[0].finished_at for result in results), "the tasks")
        assert [jobs_of(client, result)[0].attempt for result in results] == [1, 1, 2, 2]


def test_150_tasks_succeed_through_a_restart_of_their_result_backend(node, tmp_path):
    (port,), settings = free_ports(1), {"task_track_started": True, "broker_transport_options": {}}
    with ExitStack() as first_redis, Client(node.url) as client, Shop(broker_url(node.url), tmp_path, **settings) as shop:
        shop.settings["result_backend"], _ = first_redis.enter_context(running_redis(port))
        for number in range(150):
            shop.send("nap", number, 0.1)
        shop.start_worker()
        shop.wait_for_runs(5)
        first_redis.close()
        time.sleep(10)
        with running_redis(port):
            for job in client.jobs.iterate(queue="celery"):
                client.jobs.wait(job, timeout_s=120)
        assert [shop.runs()[number] for number in range(150)] == [1] * 150


def test_a_worker_that_gives_up_on_its_result_backend_outlasts_an_expired_task(node, tmp_path):
    (port,) = free_ports(1)
    with Client(node.url) as client, Shop(broker_url(node.url), tmp_path, result_backend_max_retries=0) as shop:
        shop.settings["result_backend"] = f"redis://127.0.0.1:{port}"
        result = shop.send("add", 1, 2, expires=0.001)
        shop.start_worker(concurrency=1)
        wait_for(lambda: "will be delivered again" in shop.log(), "the failure")
        with running_redis(port):
            wait_for(lambda: jobs_of(client, result)[0].status == "CANCELLED", "the expiry")
            shop.send("mark", "next")
            shop.wait_for_runs("next")
