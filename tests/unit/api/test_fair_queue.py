"""Whose call is next: by weight and size, and nobody waits while there is room."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter

import pytest

from wheelsched.api.context.fair_queue import ALONE_AFTER_S, HOLD_S_MAX, SATURATED_ITEMS, FairRequestQueue
from wheelsched.api.routes import ROUTES

pytestmark = pytest.mark.virtual_time


class Node:
    """Does ten items in a millisecond, one call after the other."""

    def __init__(self, **weights: int) -> None:
        self.is_saturated = False
        self.turns = FairRequestQueue(lambda tenant: weights.get(tenant, 1), items_max=1_000, is_saturated=lambda: self.is_saturated)
        self.done: Counter[str] = Counter()
        self._loop = asyncio.Lock()

    async def call(self, tenant: str, size: int) -> None:
        if not self.turns.enter(tenant, size):
            await self.turns.wait(tenant, size)
        try:
            async with self._loop:
                await asyncio.sleep(size / 10_000)
            self.done[tenant] += size
        finally:
            self.turns.leave(tenant, size)

    async def flood(self, tenant: str, size: int) -> None:
        while True:
            await self.call(tenant, size)


async def flooded(node: Node, floods: dict[str, tuple[int, int]], for_s: float) -> None:
    """`floods`: (connections, items a call) by tenant."""
    tasks = [asyncio.ensure_future(node.flood(tenant, size)) for tenant, (count, size) in floods.items() for _ in range(count)]
    await asyncio.sleep(for_s)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert node.turns.waiting_count == 0


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [*itertools.product((10, 100, 1_000), repeat=2)], ids=str)
async def test_two_who_flood_a_node_share_it_by_their_weights(sizes: tuple[int, int]) -> None:
    node = Node(small=1, large=3)
    # Both have more calls than may be under way, so that some always wait.
    await flooded(node, {"small": (3_000 // sizes[0], sizes[0]), "large": (3_000 // sizes[1], sizes[1])}, 20)
    assert node.done["large"] / node.done["small"] == pytest.approx(3, rel=0.05)
    assert node.done.total() > 0.98 * 200_000


@pytest.mark.slow
async def test_one_call_waits_for_what_is_in_flight_and_not_for_all_that_others_have_sent() -> None:
    node = Node()
    flooding = asyncio.ensure_future(flooded(node, {"flood": (150, 100)}, 20))
    await asyncio.sleep(1)
    longest_s = 0.0
    for _ in range(100):
        began_s = asyncio.get_running_loop().time()
        await node.call("other", 1)
        longest_s = max(longest_s, asyncio.get_running_loop().time() - began_s)
    # A thousand items are under way, and one call may go before it.
    assert longest_s < 0.125
    await flooding


async def test_a_call_that_is_larger_than_all_there_may_be_goes_alone() -> None:
    node = Node()
    await asyncio.gather(node.call("a", 10), node.call("b", 5_000), node.call("a", 10), node.call("b", 1))
    assert node.done == {"a": 20, "b": 5_001}


async def test_who_gives_up_while_waiting_or_in_the_moment_of_its_turn_keeps_no_place() -> None:
    node = Node()
    first = asyncio.ensure_future(node.call("a", 1_000))
    await asyncio.sleep(0)
    waiting = [asyncio.ensure_future(node.call(tenant, 600)) for tenant in "abab"]
    await asyncio.sleep(0.01)
    waiting[0].cancel()
    await first
    waiting[1].cancel()  # it was let in this very turn
    await asyncio.gather(*waiting, return_exceptions=True)
    assert node.done == {"a": 1_600, "b": 600}
    assert node.turns.waiting_count == 0 and node.turns._in_flight == 0


def test_a_batch_is_as_large_however_its_members_are_spelled() -> None:
    route = next(route for route in ROUTES if route.path == "/v1/jobs:batch")
    for job in (rb'{"queue":"q","payload":"\u00e9"}', rb'{"\u0071ueue":"q"}', rb'{"queu\u0065":"q"}'):
        assert route.item_count(b'{"jobs":[%b]}' % b",".join([job] * 500)) == 500


async def test_a_tenant_that_is_alone_has_twice_the_room_until_another_calls() -> None:
    turns = FairRequestQueue(lambda _: 1, items_max=1_000)
    assert [turns.enter("a", 1_000) for _ in range(2)] == [True, False]
    await asyncio.sleep(ALONE_AFTER_S)
    assert [turns.enter("a", 1_000) for _ in range(2)] == [True, False]
    turns.leave("a", 1_000)
    assert [turns.enter(tenant, 1) for tenant in "ba"] == [False, False]


@pytest.mark.slow
@pytest.mark.parametrize(("size", "weight"), [(1, 1), (10, 1), (100, 1), (100, 1_000)])
async def test_on_a_saturated_node_a_request_waits_for_only_a_few_items_of_a_flood(size: int, weight: int) -> None:
    node = Node(flood=weight)
    node.is_saturated = True
    flooding = asyncio.ensure_future(flooded(node, {"flood": (3_000 // size, size)}, 2))
    await asyncio.sleep(1.5)
    for _ in range(20):
        before = node.done["flood"]
        await node.call("other", 1)
        assert node.done["flood"] - before <= SATURATED_ITEMS
    await flooding
    assert node.turns._in_flight_of == {}


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [*itertools.product((10, 100, 1_000), repeat=2)], ids=str)
async def test_weights_still_divide_a_saturated_node(sizes: tuple[int, int]) -> None:
    node = Node(small=1, large=3)
    node.is_saturated = True
    await flooded(node, {"small": (3_000 // sizes[0], sizes[0]), "large": (3_000 // sizes[1], sizes[1])}, 20)
    assert node.done["large"] / node.done["small"] == pytest.approx(3, rel=0.05)
    assert node.done.total() > 0.98 * 200_000


async def test_a_request_that_hangs_on_a_saturated_node_does_not_block_its_tenant() -> None:
    turns = FairRequestQueue(lambda _: 1, is_saturated=lambda: True)
    await turns.take("a", SATURATED_ITEMS)
    assert turns.try_take("a", 1) is None
    async with asyncio.timeout(2 * HOLD_S_MAX):
        await turns.take("a", 1)


async def test_several_floods_together_keep_little_in_flight_on_a_saturated_node() -> None:
    node = Node()
    node.is_saturated = True
    flooding = asyncio.ensure_future(flooded(node, dict.fromkeys("abc", (30, 100)), 2))
    await asyncio.sleep(1.5)
    before = node.done.total()
    await node.call("other", 1)
    assert node.done.total() - before <= 3 * SATURATED_ITEMS + 1
    await flooding
