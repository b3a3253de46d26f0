"""Runs the Raft groups of a single node without the rest of the node, and filters what a node's groups receive."""

from __future__ import annotations

import random
from collections.abc import Sequence

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.replication.apply import EffectSink
from wheelsched.cluster.replication.peer_outbox import NullPeerSender
from wheelsched.core.clock import Clock
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import make_configuration, without_pulses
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


def drop_meta_messages(patch, node):
    """Make a node lose the meta group's Raft messages, including its share of each pulse."""
    receive = node.replicas.on_messages

    def receive_the_rest(sender, batch):
        parts = [part for _, message in batch for part in without_pulses(message)]
        receive(sender, [(part.group, part) for part in parts if part.group != META_GROUP])

    patch.setattr(node.replicas, "on_messages", receive_the_rest)
