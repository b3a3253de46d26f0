"""Proposals for several groups: each lands by itself."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from wheelsched.cluster.replication import ProposalReplyCollector
from wheelsched.cluster.replication.inflight_proposals import InflightProposals
from wheelsched.core.errors import NotLeader, OutcomeUnknown
from wheelsched.model.commands import AnyCommand, Fire, Reply

HELD_BACK, QUICK, ELSEWHERE = range(3)
FIRE = Fire(1)


class Groups:
    """Of three: one answers when it is told to, one at once, and one is led by another node."""

    def __init__(self) -> None:
        self.held_back: list[ProposalReplyCollector] = []

    def propose_many(
        self, commands: Sequence[tuple[int, AnyCommand]], *, urgent: bool = False, own: bool = False
    ) -> ProposalReplyCollector:
        ((group, _),) = commands
        if group == ELSEWHERE:
            raise NotLeader("led elsewhere")
        batch = ProposalReplyCollector(1, asyncio.get_running_loop())
        if group == HELD_BACK:
            self.held_back.append(batch)
        else:
            batch.settle(0, Reply())
        return batch


@pytest.fixture
async def groups() -> Groups:
    return Groups()


async def test_one_that_is_late_is_left_behind_and_told_once_when_it_lands(groups: Groups) -> None:
    told = asyncio.Event()
    flights: InflightProposals[str] = InflightProposals(groups, on_late=told.set)
    for group, context in ((HELD_BACK, "late"), (QUICK, "quick"), (ELSEWHERE, "refused")):
        flights.propose(group, [FIRE], context)
    await flights.wait(0.001)
    landed = {context: replies for _, context, replies in flights.take_completed()}
    assert landed.keys() == {"quick", "refused"} and isinstance(landed["refused"], NotLeader)
    assert HELD_BACK in flights and QUICK not in flights
    flights.propose(QUICK, [FIRE], "again")
    await flights.wait(3_600)  # for what is new alone
    assert [context for _, context, _ in flights.take_completed()] == ["again"] and not told.is_set()
    groups.held_back[0].fail(OutcomeUnknown("lost"))
    await told.wait()
    assert flights.has_completed
    assert [(group, context) for group, context, _ in flights.take_completed()] == [(HELD_BACK, "late")]
    assert flights.take_completed() == []


async def test_what_becomes_of_a_group_that_is_led_no_more_concerns_nobody(groups: Groups) -> None:
    flights: InflightProposals[str] = InflightProposals(groups, on_late=lambda: None)
    flights.propose(HELD_BACK, [FIRE], "former")
    assert flights.forget(HELD_BACK) == "former"
    flights.propose(HELD_BACK, [FIRE], "anew")
    groups.held_back[0].settle(0, Reply())
    assert flights.take_completed() == []
    groups.held_back[1].settle(0, Reply())
    assert [context for _, context, _ in flights.take_completed()] == ["anew"]
