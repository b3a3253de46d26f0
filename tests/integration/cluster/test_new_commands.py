"""A command of a later format reaches neither a peer nor the log, because an older node could not decode it."""

from dataclasses import replace

import pytest

from tests.harness.cluster import open_test_cluster
from wheelsched.cluster.replication import multi_raft
from wheelsched.cluster.routing import router
from wheelsched.core.errors import Unavailable
from wheelsched.model.commands import TRAITS, RunNow
from wheelsched.model.formats import NEWEST_FORMAT


@pytest.mark.virtual_time
async def test_the_leader_and_a_forwarding_node_both_reject_it(monkeypatch):
    monkeypatch.setitem(TRAITS, RunNow, replace(TRAITS[RunNow], since=NEWEST_FORMAT + 1))
    pairs = [(0, RunNow(bytes(16), "default"))]
    message = f"RunNow needs data format {NEWEST_FORMAT + 1}"
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format(NEWEST_FORMAT)
        leader = cluster.leader_of(0)
        with monkeypatch.context() as patch, pytest.raises(Unavailable, match=message):
            patch.setattr(multi_raft, "FORMAT_GATED", {RunNow})
            cluster.face(leader).replicas.propose_many(pairs)
        monkeypatch.setattr(router, "FORMAT_GATED", {RunNow})
        with pytest.raises(Unavailable, match=message):
            await cluster.face(cluster.others(leader)[0]).leaders.propose(pairs)
