"""A removed node reaches no leader. It must stop even if some of its tasks retry until they are cancelled."""

import asyncio
import itertools
from contextlib import suppress

import pytest

from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.cluster.routing.router import META_INDEX
from wheelsched.core.errors import Unavailable
from wheelsched.model.commands import PutQueue
from wheelsched.model.keys import META_GROUP

pytestmark = pytest.mark.virtual_time


async def propose_later(leaders):
    leaders.propose_later(META_GROUP, PutQueue("default", "mail"))
    await asyncio.Event().wait()


CALLS = {
    "propose_later": propose_later,
    "propose": lambda leaders: leaders.propose_meta(PutQueue("default", "mail")),
    "ask": lambda leaders: leaders.ask(META_GROUP, META_INDEX),
    "ask_all": lambda leaders: leaders.ask_all(META_INDEX, lambda _: ()),
}


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
async def test_a_removed_node_stops_while_a_task_keeps_retrying(monkeypatch, call):
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        node = next(node for node in cluster.nodes.values() if not node.replicas.leads(META_GROUP))
        lookups = itertools.count()

        def no_leader(_group):
            assert next(lookups) < 20_000, "the retries never pause"

        async def keep_retrying():
            while True:
                with suppress(Unavailable):
                    await CALLS[call](node.leaders)

        monkeypatch.setattr(node.leaders, "leader_of", no_leader)
        async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
            retrying = tasks.create_task(keep_retrying())
            await asyncio.sleep(0.1)
            node.leave("it was removed")
            await asyncio.sleep(0.5)
            await cluster.running[node.settings.node.id]
            retrying.cancel()
