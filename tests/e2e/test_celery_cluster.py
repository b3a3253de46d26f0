"""Celery and large uploads on three real nodes. These tests depend on a machine that is not overloaded."""

import multiprocessing
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import quantiles

import pytest

from tests.harness.celery_workers import Shop, broker_url, frozen, wait_for
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import Client
from wheelsched.core.limits import REPLICATED_BLOB_BYTES_MAX

pytestmark = [pytest.mark.alone, pytest.mark.timeout(900)]


@pytest.fixture
def cluster(tmp_path):
    cluster = ClusterProcesses(tmp_path / "cluster")
    try:
        cluster.start()
        cluster.urls = [node.url for node in cluster.nodes.values()]
        yield cluster
    finally:
        cluster.kill()


def publish_from_a_new_process(shop, name, size):
    """Give a forked process one second to publish, as Airflow does. What it learns about the nodes ends with it."""
    task = ("measure", "x" * size) if size else ("nap", name, 0.2)
    process = multiprocessing.get_context("fork").Process(target=shop.send, args=task, kwargs={"task_id": name})
    process.start()
    process.join(1)
    process.kill()
    process.join()
    return process.exitcode == 0


@pytest.mark.parametrize(("size", "task_count"), [(0, 5), *(pytest.param(size, 25, marks=pytest.mark.soak) for size in (0, 200_000))])
def test_no_task_fails_while_any_one_node_is_frozen(cluster, tmp_path, size, task_count):
    with Shop(broker_url(*cluster.urls), tmp_path, broker_transport_options={}, task_time_limit=3) as shop, Client(cluster.urls) as client:
        shop.start_worker("-E")
        shop.send("mark", "connects the parent")
        tries = []
        for node_name, node in cluster.nodes.items():
            names = [f"{node_name}-{number}" for number in range(task_count)]
            with frozen(node.signal):
                tries += [next((n for n in (1, 2, 3, 4) if publish_from_a_new_process(shop, name, size)), None) for name in names]
                assert None not in tries
                results = [shop.app.AsyncResult(name) for name in names]
                wait_for(lambda results=results: all(result.ready() for result in results))
                assert {result.state for result in results} == {"SUCCESS"}
            node.kill()  # After a long stall, it may exit by itself.
            node.spawn()
            cluster.wait_ready()
        print(f"{len(tries)} tasks took {sum(tries)} tries, and at most {max(tries)}")
        assert not client.jobs.list(status="DEAD").items


@pytest.mark.soak
def test_the_largest_replicated_uploads_cause_no_election_and_keep_another_tenant_on_time(cluster):
    def terms():
        return [group["term"] for group in cluster.ask("n1", "/v1/cluster")["groups"]]

    def lateness_p99_s():
        found = []
        for _ in range(200):
            job = other.jobs.create("precise", delay_s=0.05)
            (claimed,) = other.claim("precise", wait_s=30)
            found.append(time.time() - job.fire_at.timestamp())
            other.complete(claimed.lease_token)
        return quantiles(found, n=100)[-1]

    def upload(url):
        data, refs = os.urandom(REPLICATED_BLOB_BYTES_MAX), []
        with Client(url) as client:
            while not is_done.is_set():
                refs.append(client.put_blob(data))
            assert client.get_blob(refs[-1]) == data
        return len(refs)

    is_done = threading.Event()
    with Client(cluster.urls) as admin, Client(cluster.urls, tenant="other") as other, ThreadPoolExecutor(6) as threads:
        admin.tenants.put("other")
        alone_s = lateness_p99_s()
        cluster.wait("the leaders are balanced", lambda: cluster.ask("n1", "/v1/cluster")["settled"])
        before, uploads = terms(), threads.map(upload, cluster.urls * 2)
        try:
            beside_s = lateness_p99_s()
        finally:
            is_done.set()
        print(f"p99 lateness was {alone_s:.3f} s alone, and {beside_s:.3f} s beside {sum(uploads)} uploads")
        assert terms() == before
        assert beside_s < 1
