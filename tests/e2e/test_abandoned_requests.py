"""Requests that waited in a frozen node's sockets."""

import http.client
import signal
import time
from contextlib import ExitStack, closing

import pytest

from tests.formats.story import Caller
from tests.harness.cluster_process import ClusterProcesses


@pytest.fixture
def cluster(tmp_path):
    cluster = ClusterProcesses(tmp_path, group_count=1)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()


def test_a_thawed_node_makes_only_the_changes_that_a_client_still_waits_for(cluster):
    node = cluster.nodes["n1"]
    caller = Caller(node.url)
    with ExitStack() as stack:
        connections = {
            queue: stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", cluster.http_ports["n1"], timeout=60)))
            for queue in ("reused", "new", "awaited")
        }
        for queue in connections:
            caller.ok("POST", f"/v1/queues/{queue}:resume")
        connections["reused"].request("GET", "/livez")
        connections["reused"].getresponse().read()
        node.signal(signal.SIGSTOP)
        try:
            time.sleep(0.5)
            for queue, connection in connections.items():
                connection.request("POST", f"/v1/queues/{queue}:pause")
            connections["reused"].close()
            connections["new"].close()
            time.sleep(2)
        finally:
            node.signal(signal.SIGCONT)
        with connections["awaited"].getresponse() as response:
            status = response.status

    def paused():
        return [queue for queue in connections if (cluster.ask("n1", f"/v1/queues/{queue}") or {}).get("paused")]

    if status != 200:  # a slow machine may still be electing a leader
        cluster.wait("the retry succeeds", lambda: caller.call("POST", "/v1/queues/awaited:pause") and "awaited" in paused())
    time.sleep(1)
    cluster.wait("the pause is visible", lambda: "awaited" in paused())
    assert paused() == ["awaited"]
