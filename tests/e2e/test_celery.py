"""Real Celery workers with a node as their broker. These variables raise the sizes:

E2E_CELERY_DELAYED=100000 E2E_CELERY_PINGS=1000 E2E_CELERY_EVENTS_S=3600 pytest --timeout 0 tests/e2e/test_celery.py
"""

import json
import math
import os
import re
import signal
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import celery
import pytest
from celery import chain, chord, group
from celery.exceptions import TaskRevokedError

from tests.harness.celery_workers import WAIT_S, Link, Shop, broker_url, frozen, get, jobs_of, wait_for, wait_for_job
from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.links import free_ports
from tests.harness.process import NodeProcess, size
from wheelsched.celery.consumer import JobConsumer
from wheelsched.client import Client
from wheelsched.core.tokens import new_token

POOLS = ["prefork", "threads", "solo", "gevent", "eventlet"]
SHORT_LEASE = {"broker_transport_options": {"lease_s": 2}}


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture
def shop(node, tmp_path):
    with Shop(broker_url(node.url), tmp_path) as shop:
        yield shop


@pytest.mark.xdist_group("celery")
class TestOneWorker:
    """These tests share a node and a prefork worker."""

    @pytest.fixture(scope="class")
    @classmethod
    def node(cls, tmp_path_factory):
        node = NodeProcess(tmp_path_factory.mktemp("celery") / "node")
        node.start()
        yield node
        node.kill()
        assert node.log_faults() == []

    @pytest.fixture(scope="class")
    @classmethod
    def shop(cls, node):
        with Shop(broker_url(node.url), node.data_dir.parent, worker_lost_wait=1, worker_proc_alive_timeout=60) as shop:
            shop.worker = shop.start_worker("-E", mingle=True)
            yield shop

    def test_arguments_survive_every_serializer(self, shop):
        when = datetime(2030, 1, 2, tzinfo=UTC)
        for value in (when, math.inf, 2**70, "\udc80", "x" * 200_000):
            assert get(shop.send("show", value)) == repr(value)
        assert get(shop.send("show", {1, 2}, serializer="pickle")) == "{1, 2}"
        assert get(shop.send("add", 1, 2, compression="gzip", queue="build:default")) == 3

    def test_chains_groups_and_chords_work(self, shop):
        add, total = shop.app.tasks["add"], shop.app.tasks["total"]
        assert get(chain(add.s(1, 2), add.s(4), app=shop.app).delay()) == 7
        assert get(group([add.s(n, n) for n in range(3)], app=shop.app).delay()) == [0, 2, 4]
        assert get(chord([add.s(n, n) for n in range(3)], total.s(), app=shop.app).delay()) == 6

    def test_a_failed_task_is_a_dead_letter_with_its_name_arguments_and_traceback(self, shop, client):
        result = shop.send("fail", 17)
        job = wait_for_job(client, result, "DEAD")
        assert (job.labels, job.payload["task"], job.payload["args"], job.attempt) == ({"task": "fail"}, "fail", [17], 1)
        assert (job.last_error["type"], job.last_error["message"]) == ("ValueError", "order 17 is unknown")
        assert "in fail\n" in job.last_error["traceback"]
        assert result.state == "FAILURE"

    def test_a_message_that_the_worker_cannot_use_is_a_dead_letter_that_says_why(self, shop, client):
        assert wait_for_job(client, shop.app.send_task("missing"), "DEAD").last_error["type"] == "NotRegistered"
        assert wait_for_job(client, shop.send("add", 1, 2, serializer="yaml"), "DEAD").last_error["type"] == "ContentDisallowed"
        broken = shop.app.AsyncResult(str(uuid.uuid4()))
        with shop.app.producer_or_acquire() as producer:
            headers = {"task": "add", "id": broken.id}
            producer.publish("[[", routing_key="celery", content_type="application/json", content_encoding="utf-8", headers=headers)
        assert wait_for_job(client, broken, "DEAD").last_error["type"] == "DecodeError"
        foreign = client.jobs.create("celery", {"to": "ada"})
        wait_for(lambda: client.jobs.get(foreign.job_id).status == "DEAD")
        assert "not a Celery task" in client.jobs.get(foreign.job_id).last_error["message"]

    def test_the_jobs_of_a_retried_task_share_its_key_and_are_marked(self, shop, client):
        result = shop.send("flaky")
        assert get(result) == "third time"
        wait_for(lambda: [job.status for job in jobs_of(client, result)] == ["SUCCEEDED"] * 3)
        marks = [((job.result or {}).get("state"), job.labels.get("retry")) for job in jobs_of(client, result)]
        assert marks == [("RETRY", None), ("RETRY", "1"), (None, "2")]

    def test_a_requeued_task_is_redelivered_with_a_counted_attempt(self, shop, client):
        result = shop.send("requeue")
        assert get(result) == "redelivered"
        assert wait_for_job(client, result, "SUCCEEDED").attempt == 2

    def test_ignored_and_expired_tasks_are_not_dead_letters(self, shop, client):
        assert wait_for_job(client, shop.send("ignore"), "SUCCEEDED").result == {"state": "IGNORED"}
        expired = shop.send("add", 1, 2, countdown=0.3, expires=0.1)
        wait_for_job(client, expired, "CANCELLED")
        assert expired.state == "REVOKED"

    def test_an_exception_in_throws_is_not_a_dead_letter(self, shop, client):
        result = shop.send("sell_out")
        assert wait_for_job(client, result, "SUCCEEDED").result == {"state": "FAILURE", "reason": "KeyError: 'sold out'"}
        assert result.state == "FAILURE"

    def test_a_job_does_not_time_out_while_it_waits_for_a_slot(self, shop, client):
        """The jobs of an imported schedule have one attempt, and their task's time limit as their timeout."""
        for name in ("busy1", "busy2"):
            shop.send("hold", name)
        shop.wait_for_runs("busy1", "busy2")
        job = client.jobs.create("celery", {"task": "mark", "args": ["patient"]}, timeout_s=10, retry={"max_attempts": 1})
        outcomes = wait_for(lambda: {attempt.outcome for attempt in client.jobs.attempts(job.job_id) if attempt.outcome != "running"})
        shop.let_go("busy1", "busy2")
        assert outcomes == {"released"}
        client.jobs.wait(job, timeout_s=WAIT_S)
        assert shop.runs()["patient"] == 1

    def test_a_redriven_task_runs_although_it_has_expired(self, shop, client):
        result = shop.send("fail_until_open", "expired", expires=0.001, queue="idle")
        (job,) = client.claim("idle", wait_s=30)
        client.complete(job.lease_token, "fatal_failure")
        shop.let_go("expired")
        client.jobs.redrive(job.job_id)
        shop.app.control.add_consumer("idle")
        assert get(result) == "alone"

    def test_a_redrive_resumes_a_chain_but_does_not_report_to_a_chord_again(self, shop, client):
        step, mark = shop.app.tasks["fail_until_open"], shop.app.tasks["mark"]
        member, first, last = step.si("member"), step.si("first"), step.si("last")
        results = [signature.freeze() for signature in (member, first, last)]
        chord([member, first | last], mark.si("body"), app=shop.app).delay()
        dead = [wait_for_job(client, result, "DEAD") for result in results[:2]]
        shop.let_go("member", "first", "last")
        client.jobs.change_many("redrive", [job.job_id for job in dead])
        for result in results:
            wait_for_job(client, result, "SUCCEEDED")
        assert [get(result) for result in results] == ["alone"] * 3

    def test_a_redriven_task_whose_worker_was_lost_completes_its_chord(self, shop, client):
        member = shop.app.tasks["fail_until_open"].si("lost").set(queue="lost")
        result = chord([member], shop.app.tasks["show"].s(), app=shop.app).delay()
        (job,) = client.claim("lost", wait_s=30)
        client.acknowledge(job.lease_token)
        client.release(job.lease_token)
        shop.let_go("lost")
        client.jobs.redrive(job.job_id)
        shop.app.control.add_consumer("lost")
        assert get(result) == "['in a chord']"

    def test_a_task_that_outlasts_its_attempt_runs_once_and_succeeds(self, shop, client):
        result = shop.send("hold_late", "overlong", countdown=3_600)
        client.jobs.run(client.jobs.set(jobs_of(client, result)[0].job_id, timeout_s=6).job_id)
        wait_for_job(client, result, "DEAD")
        shop.let_go("overlong")
        wait_for_job(client, result, "SUCCEEDED")
        assert shop.runs()["overlong"] == 1

    def test_a_task_whose_process_dies_runs_again_only_if_it_asks_to(self, shop, client):
        assert wait_for_job(client, shop.send("die", "once"), "DEAD").last_error["type"].endswith("WorkerLostError")
        wait_for_job(client, shop.send("die_late", "twice"), "SUCCEEDED")
        assert (shop.runs()["once"], shop.runs()["twice"]) == (1, 2)

    @pytest.mark.parametrize(("task", "args"), [("die_and_retry", ["recovered"]), ("die_after_success", [])])
    def test_a_lost_process_leaves_no_dead_letter_if_celery_recovers(self, shop, client, task, args):
        result = shop.send(task, *args)
        (job,) = [job for job in jobs_of(client, result) if "retry" not in job.labels]
        wait_for(lambda: client.jobs.get(job.job_id).finished_at)
        assert client.jobs.get(job.job_id).status == ("SUCCEEDED" if celery.VERSION[:2] >= (5, 7) else "DEAD")

    def test_time_limits_end_the_job(self, shop, client):
        soft, hard = shop.send("hold", "soft", soft_time_limit=2), shop.send("hold", "hard", time_limit=2)
        assert wait_for_job(client, soft, "DEAD").last_error["type"].endswith("SoftTimeLimitExceeded")
        assert wait_for_job(client, hard, "DEAD").last_error["type"].endswith(".TimeLimitExceeded")

    def test_a_delayed_task_waits_on_the_node_where_inspect_and_run_now_find_it(self, shop, client):
        eta = (datetime.now(UTC) + timedelta(days=1)).replace(microsecond=123_456)
        result = shop.send("add", 20, 22, eta=eta)
        [job] = jobs_of(client, result)
        [entry] = shop.app.control.inspect([shop.worker.name], timeout=WAIT_S).scheduled()[shop.worker.name]
        assert (entry["request"]["id"], entry["request"]["name"], entry["request"]["args"]) == (result.id, "add", [20, 22])
        assert (job.status, datetime.fromisoformat(entry["eta"])) == ("SCHEDULED", eta)
        client.jobs.run(job.job_id)
        assert get(result) == 42

    def test_a_task_with_its_own_strategy_succeeds_when_it_acknowledges_its_message(self, shop, client):
        wait_for_job(client, shop.send("batched", "in a batch"), "SUCCEEDED")
        assert shop.runs()["in a batch"] == 1

    def test_a_running_task_is_terminated_by_request_or_by_a_cancellation_but_not_by_a_plain_revocation(self, shop, client):
        spared, terminated = shop.send("hold", "spared"), shop.send("hold", "terminated")
        shop.wait_for_runs("spared", "terminated")
        spared.revoke()
        terminated.revoke(terminate=True)
        wait_for_job(client, terminated, "CANCELLED")
        cancelled = shop.send("hold", "cancelled")
        shop.wait_for_runs("cancelled")
        client.jobs.cancel(jobs_of(client, cancelled)[0].job_id)
        wait_for_job(client, cancelled, "CANCELLED")
        assert (terminated.state, cancelled.state) == ("REVOKED", "REVOKED")
        shop.let_go("spared")
        wait_for_job(client, spared, "SUCCEEDED")

    def test_cancelling_a_waiting_job_revokes_its_task(self, shop, client):
        result = shop.send("add", 1, 2, countdown=86_400)
        client.jobs.cancel(jobs_of(client, result)[0].job_id)
        with pytest.raises(TaskRevokedError):
            get(result)
        shop.wait_for_runs(f"revoked {result.id}")

    def test_a_task_does_not_overtake_an_earlier_revocation_by_header(self, shop, client):
        for number in range(10):
            signature = shop.app.tasks["mark"].s("stamped")
            signature.stamp(batch=f"b{number}")
            shop.app.control.revoke_by_stamped_headers({"batch": f"b{number}"})
            wait_for_job(client, signature.delay(), "CANCELLED")
        assert not shop.runs()["stamped"]

    def test_an_imported_schedule_runs_without_beat(self, shop, client, tmp_path):
        entry = {"task": "own_id", "schedule": 3_600, "args": ["imported"], "options": {"queue": "build:default"}}
        (source := tmp_path / "beat.json").write_text(json.dumps({"tick": entry}))
        command = [
            sys.executable,
            "-m",
            "wheelsched.cli",
            "import",
            "celery-beat",
            source,
            "--apply",
            "--url",
            shop.url.replace("wheelsched", "http"),
        ]
        subprocess.run(command, check=True, capture_output=True)
        job = client.schedules.run("tick")
        assert client.jobs.get(job.job_id).retry["max_attempts"] > 1  # A worker that dies with it prefetched uses one up.
        shop.wait_for_runs(f"imported {uuid.UUID(job.job_id.removeprefix('job_'))}")

    def test_a_job_from_the_console_runs_the_task_in_its_label(self, shop, client):
        client.jobs.create("celery", {"args": ["console"]}, labels={"task": "mark"})
        assert client.jobs.wait(client.jobs.create("celery", labels={"task": "ignore"}), timeout_s=WAIT_S).result == {"state": "IGNORED"}
        shop.wait_for_runs("console")

    def test_beat_sends_its_tasks(self, shop):
        schedule = {"tick": {"task": "mark", "schedule": 0.2, "args": ["beat"]}}
        with Shop(shop.url, shop.folder, beat_schedule=schedule) as beat:
            beat.spawn("beat", "-s", str(shop.folder / "beat"))
            shop.wait_for_runs("beat", "beat")

    def test_pings_and_events_make_no_jobs_or_queues(self, shop, client):
        events = []
        with shop.app.connection_for_read() as connection:
            receiver = shop.app.events.Receiver(connection, handlers={"*": events.append})
            thread = threading.Thread(target=receiver.capture, daemon=True)
            thread.start()
            wait_for(lambda: events, "a heartbeat")
            result = shop.send("add", 1, 2)
            wait_for(lambda: "task-succeeded" in [event["type"] for event in events if event.get("uuid") == result.id])
            wait_for(lambda: not client.jobs.list(status=["QUEUED", "RUNNING"]).items)

            def counts():
                return {queue.name: queue.depth for queue in client.queues.list()}

            before, until_s = counts(), time.monotonic() + size("E2E_CELERY_EVENTS_S", 2)
            for _ in range(size("E2E_CELERY_PINGS", 50)):
                assert shop.app.control.ping([shop.worker.name], timeout=WAIT_S) == [{shop.worker.name: {"ok": "pong"}}]
            events.clear()
            time.sleep(max(until_s - time.monotonic(), 0))
            wait_for(lambda: "worker-heartbeat" in [event["type"] for event in events])
            receiver.should_stop = True
            thread.join()
        assert counts() == before


@pytest.mark.parametrize("pool", POOLS)
def test_a_task_that_runs_for_ten_leases_starts_once(node, client, tmp_path, pool):
    with Shop(broker_url(node.url), tmp_path, broker_transport_options={"lease_s": 1.5}) as shop:
        shop.start_worker(pool=pool)
        job = wait_for_job(client, shop.send("block", "long", 15), "SUCCEEDED")
        assert (shop.runs()["long"], job.attempt) == (1, 1)
        assert wait_for_job(client, shop.send("fail", 1), "DEAD").last_error["type"] == "ValueError"
        assert shop.app.control.ping(timeout=WAIT_S, limit=1)


@pytest.mark.parametrize("pool", POOLS)
def test_after_a_worker_is_killed_only_a_started_ordinary_task_does_not_run_again(node, client, tmp_path, pool):
    with Shop(broker_url(node.url), tmp_path, **SHORT_LEASE) as shop:
        worker = shop.start_worker(pool=pool)
        started = {"ordinary": shop.send("hold", "ordinary")}
        if pool != "solo":
            started["late"] = shop.send("hold_late", "late")
        shop.wait_for_runs(*started)
        prefetched = shop.send("mark", "prefetched")
        wait_for_job(client, prefetched, "RUNNING")
        shop.kill(worker)

        shop.let_go("ordinary", "late")
        shop.start_worker(pool="solo")
        dead = wait_for_job(client, started["ordinary"], "DEAD")
        wait_for_job(client, prefetched, "SUCCEEDED")
        if pool != "solo":
            assert get(started["late"]) == "late"
            assert shop.runs()["late"] == 2
        assert (dead.last_error["type"], shop.runs()["ordinary"], shop.runs()["prefetched"]) == ("worker_lost", 1, 1)
        client.jobs.redrive(dead.job_id)
        assert get(started["ordinary"]) == "ordinary"


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_warm_shutdown_returns_prefetched_tasks_at_once_and_finishes_running_ones(shop, client, pool):
    worker = shop.start_worker(pool=pool, concurrency=1)
    running = shop.send("hold", "running")
    shop.wait_for_runs("running")
    prefetched = shop.send("mark", "prefetched")
    wait_for_job(client, prefetched, "RUNNING")
    worker.terminate()
    job = wait_for_job(client, prefetched, "QUEUED")
    shop.let_go("running")
    assert worker.wait(WAIT_S) == 0
    assert [job.status for job in jobs_of(client, running)] == ["SUCCEEDED"]
    assert {attempt.outcome for attempt in client.jobs.attempts(job.job_id)} == {"released"}
    assert not shop.runs()["prefetched"]


def test_a_warm_shutdown_returns_a_task_that_was_waiting_for_a_new_process(node, client, tmp_path):
    with Shop(broker_url(node.url), tmp_path, worker_max_tasks_per_child=1, worker_proc_alive_timeout=WAIT_S) as shop:
        worker = shop.start_worker(concurrency=1)
        shop.send("hold", "first")
        shop.wait_for_runs("first")
        (tmp_path / "slow-init").touch()
        shop.let_go("first")
        shop.wait_for_runs("init")
        result = shop.send("mark", "second")
        wait_for_job(client, result, "RUNNING")
        for _ in range(5):  # This gives the worker time to pass the task to its pool.
            shop.app.control.ping(timeout=WAIT_S, limit=1)
        worker.terminate()
        wait_for(lambda: "Warm shutdown" in shop.log())
        shop.let_go("init")
        assert worker.wait(WAIT_S) == 0
        status = wait_for(lambda: {job.status for job in jobs_of(client, result)} & {"QUEUED", "DEAD", "SUCCEEDED"})
        assert status == {"SUCCEEDED" if shop.runs()["second"] else "QUEUED"}


@pytest.mark.parametrize("task", ["hold", "hold_late"])
def test_a_warm_shutdown_does_not_return_a_task_that_a_process_has_just_been_sent(shop, client, task):
    worker = shop.start_worker(concurrency=1)
    assert get(shop.send("add", 1, 2)) == 3
    (pid,) = shop.app.control.inspect([worker.name], timeout=WAIT_S).stats()[worker.name]["pool"]["processes"]
    shop.let_go("sent")

    def count_writes():
        return shop.app.control.inspect([worker.name], timeout=WAIT_S).stats()[worker.name]["pool"]["writes"]["total"]

    wait_for(lambda: client.jobs.list(status="SUCCEEDED").items)
    with frozen(lambda number: os.kill(pid, number)):
        sent = shop.send(task, "sent")
        wait_for(lambda: count_writes() == 2)
        prefetched = shop.send("mark", "prefetched")
        wait_for_job(client, prefetched, "RUNNING")
        worker.terminate()
        wait_for_job(client, prefetched, "QUEUED")
    assert worker.wait(WAIT_S) == 0
    assert (shop.runs()["sent"], jobs_of(client, sent)[0].status) == (1, "SUCCEEDED")


@pytest.mark.soak
def test_a_worker_is_listed_as_stopped_after_a_warm_shutdown(shop, client):
    worker = shop.start_worker(pool="solo")
    task = shop.send("mark", "done")
    wait_for_job(client, task, "SUCCEEDED")
    (attempt,) = client.jobs.attempts(jobs_of(client, task)[0].job_id)
    worker.terminate()
    assert worker.wait(WAIT_S) == 0
    assert [each.is_stopped for each in client.workers.list() if each.worker == attempt.worker] == [True]


def test_a_warm_shutdown_keeps_the_messages_that_a_custom_strategy_is_running(shop, client):
    worker = shop.start_worker(concurrency=1)
    running, buffered = shop.send("batched_late", "running"), shop.send("batched_late", "buffered")
    shop.wait_for_runs("running", "buffered")
    shop.send("mark", "in the pool")
    prefetched = shop.send("mark", "prefetched")
    wait_for_job(client, prefetched, "RUNNING")
    worker.terminate()
    wait_for_job(client, prefetched, "QUEUED")
    shop.let_go("running")
    assert worker.wait(WAIT_S) == 0
    assert [jobs_of(client, result)[0].status for result in (running, buffered)] == ["SUCCEEDED", "QUEUED"]


def test_a_backlog_behind_celerys_own_rate_limit_drains_although_each_task_waits_too_long(node, client, tmp_path):
    settings = {"task_default_rate_limit": "2/s", "worker_prefetch_multiplier": 16, "test_prefetched_s_max": 2}
    with Shop(broker_url(node.url), tmp_path, **settings) as shop:
        for _ in range(16):
            shop.send("mark", "limited")
        shop.start_worker(concurrency=1)
        shop.wait_for_runs(*["limited"] * 16)
        assert shop.runs()["limited"] == 16


def test_a_task_that_arrives_after_its_consumer_was_cancelled_is_returned_at_once(shop, client, monkeypatch):
    """A worker that is shutting down no longer drains its connection, but keeps it open until its running tasks end."""
    is_claimed, is_cancelled, on_jobs = threading.Event(), threading.Event(), JobConsumer._on_jobs

    def arrive_late(self, names, jobs):
        is_claimed.set()
        is_cancelled.wait(WAIT_S)
        on_jobs(self, names, jobs)

    monkeypatch.setattr(JobConsumer, "_on_jobs", arrive_late)
    result = shop.send("mark", "late")
    with shop.app.connection_for_read() as connection:
        channel = connection.channel()
        channel.basic_consume("celery", no_ack=False, callback=lambda message: None, consumer_tag="tag")
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.1)  # starts the claim
        assert is_claimed.wait(WAIT_S)
        channel.basic_cancel("tag")
        is_cancelled.set()
        job = wait_for_job(client, result, "QUEUED")
        assert [attempt.outcome for attempt in client.jobs.attempts(job.job_id)] == ["released"]


@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_a_terminated_greenlet_is_cancelled(shop, client, pool):
    shop.start_worker(pool=pool)
    result = shop.send("hold", "terminated")
    shop.wait_for_runs("terminated")
    result.revoke(terminate=True)
    wait_for_job(client, result, "CANCELLED")


def test_a_cold_shutdown_returns_only_tasks_that_may_run_again(shop, client):
    worker = shop.start_worker()
    ordinary, late = shop.send("hold", "ordinary"), shop.send("hold_late", "late")
    shop.wait_for_runs("ordinary", "late")
    # Celery cancels only the tasks that it knows to have started, and waits for any other.
    wait_for(lambda: len((shop.app.control.inspect([worker.name], timeout=WAIT_S).active() or {}).get(worker.name, ())) == 2)
    worker.send_signal(signal.SIGQUIT)
    worker.wait(WAIT_S)
    assert [jobs_of(client, result)[0].status for result in (ordinary, late)] == ["DEAD", "QUEUED"]


@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_a_cold_shutdown_returns_the_late_tasks_of_a_green_pool(shop, client, pool):
    worker = shop.start_worker(pool=pool)
    results = [shop.send("hold_late", name) for name in ("first", "second")]
    shop.wait_for_runs("first", "second")
    worker.send_signal(signal.SIGQUIT)
    worker.wait(WAIT_S)
    assert [jobs_of(client, result)[0].status for result in results] == ["QUEUED", "QUEUED"]


def test_inspect_does_not_show_the_token_in_any_of_a_workers_urls(make_node, tmp_path):
    (tmp_path / "admin").write_text(token := new_token())
    node = make_node(settings={"auth.mode": "token", "auth.admin_token_file": str(tmp_path / "admin")})
    url = node.start().replace("//", f"//:{token}@")
    with Shop(broker_url(url, url.replace("127.0.0.1", "localhost")), tmp_path) as shop:
        worker = shop.start_worker(concurrency=1)
        inspect = shop.app.control.inspect([worker.name], timeout=WAIT_S)
        assert len(inspect.stats()[worker.name]["broker"]["alternates"]) == 2
        assert [command for command in ("stats", "report") if token in repr(getattr(inspect, command)()[worker.name])] == []


def test_a_worker_starts_with_more_revocations_than_a_broadcast_can_hold(shop, tmp_path):
    statedb = ("--statedb", str(tmp_path / "state"))
    worker = shop.start_worker(*statedb, pool="solo")
    for _ in range(3):
        hello = {"from_node": "other", "revoked": [f"{uuid.uuid4()}{'x' * 1_000}" for _ in range(400)]}
        shop.app.control.broadcast("hello", hello)
    assert shop.app.control.ping([worker.name], timeout=WAIT_S)
    worker.terminate()
    assert worker.wait(WAIT_S) == 0
    shop.start_worker(*statedb, pool="solo", mingle=True)
    assert get(shop.send("add", 1, 2)) == 3


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_reply_that_is_too_large_says_so_and_later_commands_are_obeyed(shop, pool):
    worker = shop.start_worker(pool=pool)
    control = shop.app.control
    wait_for(lambda: control.ping([worker.name], timeout=1))
    for _ in range(3):
        control.broadcast("hello", {"from_node": "other", "revoked": [f"{uuid.uuid4()}{'x' * 1_000}" for _ in range(400)]})
    worker.send_signal(signal.SIGSTOP)  # so that it receives the next two commands together
    control.inspect([worker.name], timeout=1).revoked()
    control.add_consumer("added")
    worker.send_signal(signal.SIGCONT)
    inspect = control.inspect([worker.name], timeout=WAIT_S)
    wait_for(lambda: "added" in {queue["name"] for queue in (inspect.active_queues() or {}).get(worker.name, ())}, "the new queue")
    assert "too large" in inspect.revoked()[worker.name]["error"]


def test_tasks_that_finish_during_a_soft_shutdown_have_succeeded(node, client, tmp_path):
    with Shop(broker_url(node.url), tmp_path, worker_soft_shutdown_timeout=10) as shop:
        worker = shop.start_worker(concurrency=3)
        results = [shop.send("hold", "ordinary"), shop.send("hold_late", "late"), shop.send("hold_late", "endless")]
        shop.wait_for_runs("ordinary", "late", "endless")
        wait_for(lambda: len((shop.app.control.inspect([worker.name], timeout=WAIT_S).active() or {}).get(worker.name, ())) == 3)
        worker.send_signal(signal.SIGQUIT)
        wait_for(lambda: "Soft Shutdown" in shop.log())
        shop.let_go("ordinary", "late")
        worker.wait(WAIT_S)
        assert [jobs_of(client, result)[0].status for result in results] == ["SUCCEEDED", "SUCCEEDED", "QUEUED"]


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_malformed_message_is_a_dead_letter_and_the_worker_goes_on(shop, client, pool):
    shop.start_worker(pool=pool)
    call = [[1, 2], {}, {}]
    for body, headers in [({"x": 1, "y": 2}, {}), ([1], {}), (call, {"timelimit": 5}), (call, {"eta": "soon"})]:
        malformed = shop.app.AsyncResult(str(uuid.uuid4()))
        with shop.app.producer_or_acquire() as producer:
            producer.publish(body, routing_key="celery", headers={"task": "add", "id": malformed.id, **headers})
        wait_for_job(client, malformed, "DEAD")
        assert get(shop.send("add", 1, 2)) == 3


def test_a_task_that_waited_for_a_frozen_node_when_its_worker_died_runs_on_another(node, client, tmp_path):
    with Shop(broker_url(node.url), tmp_path, broker_transport_options={"lease_s": 10}) as shop:
        worker = shop.start_worker(concurrency=1)
        shop.send("hold", "running")
        shop.wait_for_runs("running")
        waiting = shop.send("mark", "waiting")
        wait_for(lambda: waiting.id in shop.log(), "the prefetched task")
        with frozen(node.signal):
            shop.let_go("running")
            time.sleep(2)  # The worker sends the next task's acknowledgement, and the node's stall becomes long enough to count.
            shop.kill(worker)
        shop.start_worker(concurrency=1)
        (job,) = wait_for(lambda: [job for job in jobs_of(client, waiting) if job.status in ("SUCCEEDED", "DEAD")])
        assert (job.status, shop.runs()["waiting"]) == ("SUCCEEDED", 1)


def test_two_workers_share_a_concurrency_limit_and_both_get_a_broadcast_task(shop, client):
    client.queues.set("celery", max_concurrency=2)
    workers = [shop.start_worker("--prefetch-multiplier", "1", pool="threads", concurrency=4) for _ in range(2)]
    names = [f"task{number}" for number in range(6)]
    for name in names:
        shop.send("hold", name)
    for done in range(0, 6, 2):
        wait_for(lambda done=done: len([name for name in names if shop.runs()[name]]) >= done + 2)
        assert len(shop.app.control.ping(timeout=WAIT_S, limit=2)) == 2  # Both have had time to claim more.
        started = [name for name in names if shop.runs()[name]]
        assert len(started) == done + 2
        shop.let_go(*started)
    shop.send("mark", "broadcast", queue="everyone")
    shop.wait_for_runs(*["broadcast"] * len(workers))


def test_a_task_that_is_revoked_while_no_worker_is_running_never_runs(shop, client):
    revoked = shop.send("hold", "revoked", countdown=1, queue="build:default")
    revoked.revoke()
    assert [job.status for job in jobs_of(client, revoked)] == ["CANCELLED"]
    shop.start_worker(pool="solo")
    shop.wait_for_runs(f"revoked {revoked.id}")
    assert get(shop.send("add", 1, 2, countdown=1, queue="build:default")) == 3
    assert (revoked.state, shop.runs()["revoked"], shop.runs()[f"revoked {revoked.id}"]) == ("REVOKED", 0, 1)


def test_without_remote_control_a_revocation_terminates_only_if_it_says_so(node, client, tmp_path):
    with Shop(broker_url(node.url), tmp_path, worker_enable_remote_control=False) as shop:
        shop.start_worker()
        spared, terminated = shop.send("hold", "spared"), shop.send("hold", "terminated")
        shop.wait_for_runs("spared", "terminated")
        spared.revoke()
        terminated.revoke(terminate=True, signal="KILL")
        wait_for_job(client, terminated, "CANCELLED")
        # By the time that a later task has been terminated, a heartbeat has certainly shown the first cancellation.
        later = shop.send("hold", "later")
        shop.wait_for_runs("later")
        later.revoke(terminate=True)
        shop.wait_for_runs(f"revoked {later.id}")
        shop.let_go("spared")
        assert get(spared) == "spared"


def test_a_worker_that_is_cut_off_stops_late_tasks_and_reports_ordinary_ones_afterwards(node, client, tmp_path):
    settings = {"worker_cancel_long_running_tasks_on_connection_loss": True, "broker_transport_options": {"lease_s": 4}}
    with Shop(broker_url(node.url), tmp_path, **settings) as shop, closing(Link(shop.url)) as link:
        shop.start_worker(url=link.url)
        ordinary, late = shop.send("hold", "ordinary"), shop.send("hold_late", "late")
        shop.wait_for_runs("ordinary", "late")
        with link.cut():
            wait_for(lambda: late.state == "RETRY", "the cancellation")
            wait_for_job(client, ordinary, "DEAD")
            shop.let_go("ordinary")
            assert get(ordinary) == "ordinary"
        wait_for_job(client, ordinary, "SUCCEEDED")
        shop.wait_for_runs("late", "late")
        shop.let_go("late")
        assert (get(late), shop.runs()["ordinary"]) == ("late", 1)


@pytest.mark.parametrize("signal_number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.soak)])
def test_leases_are_not_renewed_for_a_worker_whose_main_process_is_gone(node, client, tmp_path, signal_number):
    with Shop(broker_url(node.url), tmp_path, **SHORT_LEASE) as shop:
        worker = shop.start_worker(pool="solo")
        result = shop.send("hold", "orphan")
        shop.wait_for_runs("orphan")
        os.kill(worker.pid, signal_number)
        assert wait_for_job(client, result, "DEAD").last_error["code"] == "lease_expired"


def test_a_rate_limit_spaces_the_starts_of_tasks_that_waited_for_a_busy_worker(shop, client):
    client.queues.set("celery", rate_per_s=2, rate_burst=1)
    shop.start_worker()
    for name in "ab":
        shop.send("hold", name, queue="build:default")
    shop.wait_for_runs(*"ab")
    for _ in range(4):
        shop.send("mark", "limited")
    time.sleep(2)  # long enough to claim them all
    freed_at = time.time()
    shop.let_go(*"ab")
    shop.wait_for_runs(*["limited"] * 4)
    assert [at - freed_at >= 0.45 * index for index, (_, at) in enumerate(shop.starts()[-4:])] == [True] * 4


def resident_kib(process):
    return int(re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1])


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="reads a worker's memory use from /proc")
def test_delayed_tasks_take_no_memory_in_a_worker_and_survive_kills(make_node, tmp_path):
    count = size("E2E_CELERY_DELAYED", 500)
    node = make_node(command=("dev", "--data-dir", str(tmp_path / "n1"), "--port", str(free_ports(1)[0]), "--clock", "virtual"))
    with Shop(broker_url(node.start()), tmp_path, broker_transport_options={}) as shop, Client(node.url) as client:
        worker = shop.start_worker("-l", "warning", may_fork=False)  # A fork's resident memory grows as it first uses shared libraries.
        assert get(shop.send("add", 1, 2)) == 3
        before_kib, due = resident_kib(worker), client.clock() + timedelta(days=7)
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda number: shop.send("mark", f"t{number}", eta=due).id, range(count)))
        shop.send("mark", "far", eta=due + timedelta(days=800))
        print(f"the worker went from {before_kib} KiB to {resident_kib(worker)} KiB with {count} delayed tasks")
        assert resident_kib(worker) - before_kib < 2_048
        assert sum(client.queues.get("celery").depth["SCHEDULED"].values()) == count + 1

        shop.kill(worker)
        node.kill()
        node.start()
        shop.start_worker("-l", "warning", pool="threads", concurrency=16)

        def succeeded():
            return sum(client.queues.get("celery").depth["SUCCEEDED"].values())

        def run_until(moment, total):
            """Check that nothing runs until just before `moment`, and that `total` tasks have run afterwards."""
            client.queues.pause("celery")  # a worker must not hold the far task while the clock jumps by a year
            client.advance_clock(to=moment - timedelta(seconds=1))
            client.queues.resume("celery")
            marked = set(shop.runs())
            wait_for_job(client, shop.send("add", 1, 2), "SUCCEEDED")
            wait_for(lambda: not client.jobs.list(status=["QUEUED", "RUNNING"]).items)
            assert set(shop.runs()) == marked
            done = succeeded()
            client.advance_clock(by_s=2)
            for step in range(0, total, 1_000):
                wait_for(lambda step=step: succeeded() >= done + min(step + 1_000, total))

        assert not any(name.startswith("t") for name in shop.runs())
        run_until(due, count)
        assert {name: runs for name, runs in shop.runs().items() if not name.startswith("ready")} == {f"t{n}": 1 for n in range(count)}
        run_until(due + timedelta(days=800), 1)
        assert shop.runs()["far"] == 1


def test_killing_a_leader_of_a_cluster_with_tokens_and_tls_loses_no_task_and_raises_nothing(tmp_path):
    authority, admin_token = Authority(tmp_path), new_token()
    certificate = authority.issue("node", "IP:127.0.0.1")
    (tmp_path / "admin").write_text(admin_token)
    cluster = ClusterProcesses(tmp_path / "cluster")
    tls = {"cert_file": certificate.cert_file, "key_file": certificate.key_file}
    cluster.write_file({"http": {"tls": tls}, "auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}})
    urls = {name: f"https://127.0.0.1:{port}" for name, port in cluster.http_ports.items()}
    admins = {name: Client(url, token=admin_token, ca_file=authority.ca_file) for name, url in urls.items()}
    try:
        for node in cluster.nodes.values():
            node.spawn()
        wait_for(lambda: all(admin.ready() for admin in admins.values()))
        producer = admins["n1"].tokens.create("producer", scopes=["produce"], queues=["celery", "celery.*"]).token
        worker = admins["n1"].tokens.create("worker", scopes=["work", "produce", "read"]).token

        def url_with(token):
            return broker_url(*(url.replace("//", f"//:{token}@") for url in urls.values()))

        with Shop(url_with(producer), tmp_path, broker_transport_options={"ca_file": authority.ca_file, "lease_s": 10}) as shop:
            shop.start_worker(url=url_with(worker), concurrency=4)
            names = [f"t{number}" for number in range(60)]
            for name in names:
                if name == "t20":
                    # This node leads some of the groups, and the producer is talking to it.
                    with shop.app.connection_for_write() as connection:
                        in_use = connection.transport.broker.client._noun._transport.url
                    victim = next(name for name, url in urls.items() if url == in_use)
                    wait_for(lambda victim=victim: admins[victim].status()["led"])
                    cluster.nodes[victim].kill()
                shop.send("mark", name)
            shop.wait_for_runs(*names)
            revoked = shop.send("add", 1, 2, countdown=86_400)
            revoked.revoke()
            shop.wait_for_runs(f"revoked {revoked.id}")
            assert shop.app.control.ping(timeout=WAIT_S, limit=1)
            assert [shop.runs()[name] for name in names] == [1] * len(names)
            assert worker not in shop.log()
    finally:
        cluster.kill()
        for admin in admins.values():
            admin.close()
