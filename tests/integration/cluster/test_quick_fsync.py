"""A cluster's nodes run a quick fsync on their event loops, and a leader sends its appends first."""

import asyncio

import pytest

from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.cluster.transport.connection import PeerConnection
from wheelsched.core.ids import group_of, keyed_job_id

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

PAYLOAD = "only-in-this-job"


@pytest.mark.parametrize("is_quick", [True, False])
async def test_a_create_is_sent_before_its_fsync_and_synced_by_a_majority_before_its_response(monkeypatch, is_quick):
    in_memory(monkeypatch)
    events = []
    put = PeerConnection._put

    def record_frame(connection, frame):
        if PAYLOAD.encode() in frame:
            events.append("sent")
        put(connection, frame)

    def record_syncs(name, store):
        sync = store.sync

        def sync_if_quick():
            if not is_quick:
                return None
            events.append((name, "loop"))
            return 0.1

        async def sync_on_thread():
            events.append((name, "thread"))
            await sync()

        store.sync_if_quick, store.sync = sync_if_quick, sync_on_thread

    async with cluster_of("n1", "n2", "n3") as cluster:
        group = group_of(keyed_job_id("default", "key"), cluster.nodes["n1"].group_count)
        leader = next(name for name, node in cluster.nodes.items() if node.replicas.leads(group))
        job = {"queue": "mail", "delay_s": 9_000}
        await call(cluster.nodes[leader], "POST", "/v1/jobs", job)  # creates the queue
        await asyncio.sleep(2.013)  # ends between two ticks, so that no heartbeat is on its way out
        monkeypatch.setattr(PeerConnection, "_put", record_frame)
        for name, node in cluster.nodes.items():
            record_syncs(name, node.store)
        await call(cluster.nodes[leader], "POST", "/v1/jobs:batch", {"jobs": [job | {"payload": PAYLOAD, "idempotency_key": "key"}]})
        place = "loop" if is_quick else "thread"
        assert events[:3] == ["sent", "sent", (leader, place)]
        assert events[3:] and set(events[3:]) <= {(name, place) for name in cluster.nodes if name != leader}
