"""Forced promotions in the simulator keep their promises, and the simulator notices if the code is broken on purpose."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import pytest
from msgspec.structs import replace

from tests.harness.world import ClusterBroken
from tests.sim import promotion_sim
from tests.sim.promotion_sim import STEPS, History, run_history
from wheelsched.cluster.membership.identity import LocalIdentityStore
from wheelsched.cluster.promotion import coordinator
from wheelsched.cluster.promotion.plan import GroupPromotionPlan, StandbyReplicaReport, plan_group
from wheelsched.engine import promotion
from wheelsched.model.promotion import ForcedPromotionSeal
from wheelsched.raft import RaftInvariantBroken

pytestmark = pytest.mark.virtual_time

# Each step is combined with other faults, so that a few histories cover them all.
OTHER_FAULTS: tuple[dict[str, Any], ...] = (
    {"rivals": True},
    {"left_out": "s4", "adding": "s4"},
    {"stays_down": True, "cuts_link": True},
    {"rivals": True, "adding": "n4"},
    {"left_out": "s3"},
)


@pytest.mark.parametrize("step", STEPS)
async def test_a_promotion_survives_the_loss_of_a_standby_node_at_any_step(step: str) -> None:
    number = STEPS.index(step)
    faults = OTHER_FAULTS[number % len(OTHER_FAULTS)]
    victim = f"s{1 + number % (2 if 'left_out' in faults else 3)}"
    seen = await run_history(History(number, kill_at=step, victim=victim, **faults))
    assert seen["promoted"]
    assert seen["member change"] or "adding" not in faults
    assert seen["snapshot"] or faults.get("adding") != "s4"


def _chooses_the_shortest_copy(patch: pytest.MonkeyPatch) -> None:
    def plan(group: int, copies: Mapping[int, StandbyReplicaReport], seal: ForcedPromotionSeal) -> GroupPromotionPlan:
        node = min(copies, key=lambda node: copies[node].index)
        right = plan_group(group, copies, seal)
        planned.set()
        return right if right.is_promoted else replace(right, node=node, index=copies[node].index)

    async def promote_briefly(regions, history, watcher):
        """Look for the divergence, and then give the history up, because replicas that have diverged exchange messages without end."""
        planned.clear()
        promoting = asyncio.create_task(promote(regions, history, watcher))
        try:
            await regions.until(planned.is_set, "a_promotion_is_planned")
            for _ in range(200):
                watcher.check_applied(["s1", "s2", "s3"])
                await asyncio.sleep(0.01)
        finally:
            promoting.cancel()

    planned, promote = asyncio.Event(), promotion_sim._promote_despite_faults
    patch.setattr(coordinator, "plan_group", plan)
    patch.setattr(promotion_sim, "_promote_despite_faults", promote_briefly)


def _forgets_the_seal_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    def record_seal(identity: LocalIdentityStore, seal: ForcedPromotionSeal) -> None:
        identity._row = replace(identity._row, era=seal.era, seal=seal)

    patch.setattr(LocalIdentityStore, "record_seal", record_seal)


def _keeps_the_fencing_counter(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(promotion, "jump_to_clock", lambda *_, **__: None)


@pytest.mark.parametrize(
    ("plant", "history", "noticed_as"),
    [
        (_chooses_the_shortest_copy, History(1), "acknowledged_is_kept|applied_is_kept|committed_is_in_the_log|acknowledged_was_sent"),
        (_forgets_the_seal_at_a_restart, History(0, kill_at="meta done", victim="s1"), "the_seal_is_durable"),
        (_keeps_the_fencing_counter, History(0, cuts_link=True), "token_grows"),
    ],
    ids=["choice", "seal", "fencing"],
)
async def test_a_planted_bug_is_noticed(
    plant: Callable[[pytest.MonkeyPatch], None], history: History, noticed_as: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises((ClusterBroken, RaftInvariantBroken, ExceptionGroup)) as caught:
        for seed in range(history.seed, history.seed + 10):  # the first seed nearly always suffices
            await run_history(dataclasses.replace(history, seed=seed))
    assert any(name in repr(caught.value) for name in noticed_as.split("|")), caught.value
