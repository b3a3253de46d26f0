"""Runs the same stories on Redis and on wheelsched, and compares what the tasks did.

A story has one expected outcome for both brokers, unless it calls `differs` with a topic from the guide's table of differences.
Redis's outcomes do not depend on our code, so CI leaves most of them to `make release-check`.
"""

import re
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

import pytest
from celery import chain, chord
from kombu.exceptions import OperationalError
from redis.exceptions import TimeoutError as RedisTimeout

from tests.harness.celery_workers import ROOT, WAIT_S, Link, Shop, broker_url, frozen, get, running_redis, wait_for
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import Client

soak = pytest.mark.soak
on_a_cluster = pytest.mark.parametrize("broker", ["redis", "cluster"], indirect=True)


def in_ci_only_on(broker):
    """Run a long test on one of our brokers in CI, and leave its comparison with Redis to `make release-check`."""
    return pytest.mark.parametrize("broker", [pytest.param("redis", marks=soak), broker], indirect=True)


@dataclass
class Broker:
    url: str
    send_signal: Callable | None = None

    @property
    def is_redis(self):
        return self.url.startswith("redis")

    def differs(self, topic, *, redis, wheelsched):
        """Return the outcome to expect of this broker."""
        table = (ROOT / "docs/switch/celery.md").read_text().partition("## Differences")[2]
        assert topic in re.findall(r"^\| (.+?) \|", table, re.MULTILINE)
        return redis if self.is_redis else wheelsched


@pytest.fixture(params=[pytest.param("redis", marks=pytest.mark.soak), "node"])
def broker(request, tmp_path):
    if request.param == "redis":
        with running_redis() as (url, process):
            yield Broker(url, process.send_signal)
    elif request.param == "node":
        node = request.getfixturevalue("node")
        yield Broker(broker_url(node.url), node.signal)
    else:
        cluster = ClusterProcesses(tmp_path / "cluster", group_count=4)
        try:
            cluster.start()
            yield Broker(broker_url(*(node.url for node in cluster.nodes.values())))
        finally:
            cluster.kill()


def final_states(*results):
    wait_for(lambda: all(result.ready() for result in results), "the results")
    return [result.state for result in results]


def started(shop):
    return [name for name, _ in shop.starts() if not str(name).startswith(("ready", "revoked"))]


@pytest.mark.parametrize(
    ("pool", "frozen_s"), [("prefork", 6), pytest.param("gevent", 6, marks=soak), pytest.param("prefork", 45, marks=soak)]
)
def test_a_time_limit_counts_only_the_tasks_own_time_while_the_broker_is_frozen(broker, tmp_path, pool, frozen_s):
    with Shop(broker.url, tmp_path, broker_transport_options={}) as shop:
        results = [shop.send("hold", "first"), *(shop.send("nap", name, 0.1, time_limit=4) for name in "abc")]
        # With Redis, an event would block the worker's event loop, so only wheelsched's long freeze has events.
        shop.start_worker("-E" if frozen_s > 10 and not broker.is_redis else "--without-heartbeat", pool=pool, concurrency=1)
        shop.wait_for_runs("first")
        wait_for(lambda: pool == "gevent" or shop.log().count("] received") == 4, "prefetching")
        with frozen(broker.send_signal):
            shop.let_go("first")
            time.sleep(frozen_s)
        # With Redis, a greenlet acknowledges its task within the time limit.
        failed = broker.differs("Outages", redis=["a"] if pool == "gevent" else [], wheelsched=[])
        assert final_states(*results) == ["FAILURE" if name in failed else "SUCCESS" for name in ("first", *"abc")]
        assert sorted(started(shop) + failed) == ["a", "b", "c", "first"]
        assert final_states(shop.send("hold", "too long", time_limit=0.5)) == ["FAILURE"]


@in_ci_only_on("node")
def test_running_tasks_and_their_chains_outlast_a_frozen_broker(broker, tmp_path):
    with Shop(broker.url, tmp_path, broker_transport_options={}) as shop:
        shop.start_worker()
        results = shop.send("hold_late", "late"), (shop.app.tasks["hold"].s("head") | shop.app.tasks["measure"].s()).delay()
        shop.wait_for_runs("late", "head")
        with frozen(broker.send_signal):
            shop.let_go("late", "head")
            time.sleep(45)
        assert [get(result) for result in results] == ["late", 4]
        time.sleep(5)
        assert sorted(started(shop)) == ["head", "late"]


def test_publishing_to_a_frozen_broker_times_out(broker, tmp_path):
    with Shop(broker.url, tmp_path, broker_connection_timeout=1, broker_transport_options={"socket_timeout": 1}) as shop:
        shop.send("mark", "before")
        # The pattern is the timeout of wheelsched's last try, which would otherwise be 10 or 30 seconds.
        timed_out = pytest.raises((OperationalError, RedisTimeout), match=r"Timeout|timed out after [01](\.\d+)? s")
        with frozen(broker.send_signal), timed_out:
            shop.send("mark", "during", retry=False)


def test_a_revocation_spares_a_running_task_and_covers_its_retry_and_the_rest_of_a_chain(broker, tmp_path):
    with Shop(broker.url, tmp_path) as shop:
        nap = shop.app.tasks["nap"]
        tail = (nap.si("head", 0) | nap.si("tail", 0)).delay()
        tail.revoke()
        worker = shop.start_worker("-Q", "celery", pool="threads")
        assert final_states(tail) == broker.differs("Revocations", redis=["SUCCESS"], wheelsched=["REVOKED"])

        retried = shop.send("hold_and_retry", "retried")
        shop.wait_for_runs("retried")
        retried.revoke(wait=True, timeout=1)
        shop.let_go("retried")
        wait_for(lambda: "retry: Retry" in shop.log(), "the retry")
        shop.kill(worker)
        shop.start_worker(pool="threads")
        assert final_states(retried) == broker.differs("Revocations", redis=["SUCCESS"], wheelsched=["REVOKED"])
        assert shop.runs()["retried"] == broker.differs("Revocations", redis=2, wheelsched=1)


def test_urgent_tasks_go_first(broker, tmp_path):
    with Shop(broker.url, tmp_path, worker_prefetch_multiplier=1) as shop:
        priorities = [9] * 6 + [6] * 6 + [3] * 6
        for priority in priorities:
            shop.send("mark", priority, priority=priority)
        shop.start_worker(pool="solo", concurrency=1)
        shop.wait_for_runs(*priorities)
        order = started(shop)
        assert sorted({9, 6, 3}, key=lambda priority: sum(index for index, each in enumerate(order) if each == priority)) == [3, 6, 9]
        assert (order == sorted(order)) == broker.differs("Priorities", redis=True, wheelsched=False)


def test_without_prefetching_a_task_goes_to_a_free_worker(broker, tmp_path):
    with Shop(broker.url, tmp_path, worker_disable_prefetch=True) as shop:
        shop.start_worker(concurrency=1)
        shop.send("hold", "long")
        shop.wait_for_runs("long")
        short = shop.send("add", 1, 2)
        shop.start_worker(concurrency=1)
        assert get(short) == 3
        assert "Ignoring" not in shop.log()


@pytest.mark.parametrize("pool", ["solo", *(pytest.param(pool, marks=soak) for pool in ("threads", "gevent", "eventlet"))])
def test_a_task_that_holds_the_gil_runs_once(broker, tmp_path, pool):
    with Shop(broker.url, tmp_path, broker_transport_options={"lease_s": 3}) as shop:
        shop.start_worker(pool=pool)
        get(shop.send("hold_gil", "native", 5))
        assert get(shop.send("add", 1, 2, countdown=1)) == 3
        assert started(shop) == ["native"]


@pytest.mark.parametrize("broker", ["node"], indirect=True)  # On Redis, kombu can crash the worker while it closes the lost connection.
def test_a_late_task_is_cancelled_when_its_worker_is_cut_off(broker, tmp_path):
    with Shop(broker.url, tmp_path, worker_cancel_long_running_tasks_on_connection_loss=True) as shop, closing(Link(broker.url)) as link:
        shop.start_worker(url=link.url)
        result = shop.send("hold_late", "late")
        shop.wait_for_runs("late")
        with link.cut():
            wait_for(lambda: result.state != "PENDING")
            assert result.state == "RETRY"


@on_a_cluster
def test_large_messages_arrive(broker, tmp_path):
    with Shop(broker.url, tmp_path, broker_transport_options={}, result_backend=f"db+sqlite:///{tmp_path}/results.db") as shop:
        text, measure = shop.app.tasks["text"], shop.app.tasks["measure"]
        assert shop.app.AsyncResult("creates the tables").state == "PENDING"
        shop.start_worker(pool="solo")
        assert get(shop.send("measure", "я" * 11_000)) == 11_000
        assert get(shop.send("measure", bytes(50_000), serializer="pickle")) == 50_000
        assert get((text.s(4_000_000) | measure.s()).delay()) == 4_000_000
        assert get(chord([text.s(10_000) for _ in range(7)], measure.s(), app=shop.app).delay()) == 7

        huge = chord([text.s(2_200_000) for _ in range(2)], measure.s(), app=shop.app).delay()
        assert final_states(huge) == broker.differs("Size", redis=["SUCCESS"], wheelsched=["FAILURE"])
        if not broker.is_redis:
            with pytest.raises(OperationalError, match=r"blobs\.url"):
                shop.send("measure", "x" * 20_000_000)
            with Client(broker.url.replace("wheelsched", "http").split(";")) as client:
                (dead,) = wait_for(lambda: client.jobs.list(status="DEAD").items, "the dead letter")
            assert (dead.job_key, dead.labels["task"]) == (huge.id, "measure") and "blobs.url" in dead.last_error["message"]


@in_ci_only_on("cluster")
@pytest.mark.parametrize(("length", "padding", "width"), [(40, 2_500, 40), pytest.param(300, 0, 1_400, marks=soak)])
@pytest.mark.timeout(1_200)
def test_long_chains_and_wide_chords_finish(broker, tmp_path, length, padding, width):
    """A message carries the rest of its chain. Padding makes a shorter chain too large for a job's payload, as a long one is."""
    with Shop(broker.url, tmp_path, broker_transport_options={}) as shop:
        add = shop.app.tasks["add"]
        shop.start_worker("-l", "warning")
        links = [add.s(1).set(headers={"padding": "x" * padding}) for _ in range(length - 1)]
        long = chain(add.s(0, 1), *links, app=shop.app).delay()
        wide = chord([add.s(0, 1) for _ in range(width)], shop.app.tasks["total"].s(), app=shop.app).delay()
        assert [shop.app.AsyncResult(result.id).get(timeout=5 * WAIT_S) for result in (long, wide)] == [length, width]
    if not broker.is_redis:
        with Client(broker.url.replace("wheelsched", "http").split(";")) as client:
            assert any(job.payload_ref for job in client.jobs.iterate(queue="celery", labels={"task": "add"}))


@soak
@pytest.mark.parametrize("broker", ["redis", "node", "cluster"], indirect=True)
def test_one_process_runs_tasks_in_order_except_on_a_cluster(broker, tmp_path):
    with Shop(broker.url, tmp_path) as shop:
        numbers = list(range(150))
        for number in numbers:
            shop.send("mark", number)
        shop.start_worker(concurrency=1)
        shop.wait_for_runs(*numbers)
        is_ordered = broker.differs("Order", redis=True, wheelsched=";" not in broker.url)
        assert (started(shop) if is_ordered else sorted(started(shop))) == numbers
