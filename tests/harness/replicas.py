"""Runs the Raft groups of a single node, without the rest of the node."""

from __future__ import annotations

import random
from collections.abc import Sequence

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.replication.apply import EffectSink
from wheelsched.cluster.replication.peer_outbox import NullPeerSender
from wheelsched.core.clock import Clock
from wheelsched.raft import make_configuration
from wheelsched.store import Store
from wheelsched.store.raftlog import RaftLog


async def replicas_alone(store: Store, clock: Clock, groups: Sequence[int], on_effects: EffectSink) -> MultiRaft:
    """Return a recovered `MultiRaft` that leads all `groups`. The caller must then start its `run`."""
    replicas = MultiRaft(
        store,
        RaftLog(store, groups),
        clock,
        random.Random(1),
        NullPeerSender(),
        1,
        groups,
        first_configuration=lambda _: make_configuration((1,)),
        on_effects=on_effects,
    )
    replicas.recover()
    await replicas.lead_alone()
    return replicas
