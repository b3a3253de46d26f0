"""Runs a few seeds of `membership_sim.py`, and checks that it notices when a rule is taken away."""

import asyncio
from contextlib import nullcontext

import pytest

from tests.harness.process import share
from tests.harness.seeds import fresh_seeds
from tests.sim import membership_sim
from wheelsched.cluster.membership.planner import MembershipPlanInput
from wheelsched.cluster.transport import handshake_exchange

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("seed", [5, 9, 14, 16, 27, 35])
async def test_a_cluster_serves_and_repairs_itself(seed):
    """Release 0.4.0 fails with each of these seeds."""
    assert len(await membership_sim.run_life(seed)) == membership_sim.STEP_COUNT


@pytest.mark.parametrize("index", range(share(3)))
async def test_a_cluster_with_drained_nodes_and_slow_copies_obeys_every_change(index):
    assert len(await membership_sim.run_life(membership_sim.FIRST_WIDE_SEED + index)) == membership_sim.STEP_COUNT


async def test_a_voter_with_a_nearly_full_disk_catches_up_to_restore_a_majority():
    assert (await membership_sim.run_life(1770))[:2] == [("fill", "n3"), ("stop", "n3")]


@pytest.mark.soak
@pytest.mark.parametrize("index", range(200))
async def test_a_cluster_serves_and_repairs_itself_with_new_seeds(index):
    assert len(await membership_sim.run_life(fresh_seeds(index + 1)[index])) == membership_sim.STEP_COUNT


@pytest.mark.parametrize(
    ("owner", "rule", "steps", "invariant"),
    [
        (handshake_exchange, "is_newer_member", "stop n3, add n4, remove n1, swap n2", "a_majority_serves"),
        (MembershipPlanInput, "lacks_space", "fill n4, add n4, replace n1", "repair_finishes"),
    ],
)
@pytest.mark.parametrize("has_rule", [True, pytest.param(False, marks=pytest.mark.soak)])
async def test_the_invariants_fail_only_without_a_rule(monkeypatch, owner, rule, steps, invariant, has_rule):
    async def live():
        await cluster.start(*cluster.founders)
        await cluster.settle("n1")
        await asyncio.sleep(1)
        await cluster.check_service()
        for step, name in map(str.split, steps.split(", ")):
            await getattr(cluster, f"{step}_node")(name)
            await asyncio.sleep(3)
            await cluster.check_service()
            await cluster.check_repair()

    cluster = membership_sim.ChangingCluster(monkeypatch, 0, node_count=3, group_count=2, replace_after_s=0)
    if not has_rule:
        monkeypatch.setattr(owner, rule, lambda *_: False)
    try:
        with nullcontext() if has_rule else pytest.raises(AssertionError, match=invariant):
            await live()
    finally:
        await cluster.close()
