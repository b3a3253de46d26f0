"""Proposals for several groups, none of which waits for another.

A group that has lost its quorum answers nothing until its leader gives up, a second or two later. Whoever serves all groups of a node
therefore never awaits them together: what is proposed for a group is a flight, one at a time for each, and a late one is left behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Generic, NamedTuple, TypeVar

from wheelsched.cluster.replication import Proposer
from wheelsched.core.errors import Unavailable
from wheelsched.model.commands import AnyCommand, Reply

Context = TypeVar("Context")

# Several times what a healthy group takes. Waiting this long is no need, it lets what comes due meanwhile go together.
PATIENCE_S: Final = 0.02


@dataclass(eq=False, slots=True)
class _Proposal(Generic[Context]):
    future: asyncio.Future[list[Reply]]
    context: Context
    is_late: bool = False


class ProposalOutcome(NamedTuple, Generic[Context]):
    """What became of a flight: its replies, or why there are none (its group is led elsewhere, the outcome is unknown)."""

    group: int
    context: Context
    replies: list[Reply] | Exception


class InflightProposals(Generic[Context]):
    """What one part of the dispatcher has proposed and not heard of, at most one flight a group; `on_late()` is told when one lands that
    nobody waits for any more."""

    def __init__(self, replicas: Proposer, on_late: Callable[[], None]) -> None:
        self._replicas = replicas
        self._on_late = on_late
        self._inflight: dict[int, _Proposal[Context]] = {}

    def __contains__(self, group: int) -> bool:
        """Whether the group has one that was not taken yet."""
        return group in self._inflight

    @property
    def has_completed(self) -> bool:
        """Whether any can be taken."""
        return any(proposal.future.done() for proposal in self._inflight.values())

    def propose(self, group: int, commands: Sequence[AnyCommand], context: Context) -> None:
        """Propose what concerns one group; `cargo` comes back with the answer."""
        assert group not in self._inflight
        try:
            future = self._replicas.propose_many([(group, command) for command in commands], own=True).future
        except Unavailable as error:  # refused before the log
            future = asyncio.get_running_loop().create_future()
            future.set_exception(error)
            future.exception()  # whoever led the group may be gone before it is taken; that is no lost error
        proposal = self._inflight[group] = _Proposal(future, context)
        future.add_done_callback(lambda _: self._on_late() if proposal.is_late else None)

    async def wait(self, patience_s: float | None) -> None:
        """Until all have landed that were launched since the last call, so long at most; None: until all have, however long."""
        inflight = list(self._inflight.values())
        waited = [proposal.future for proposal in inflight if not proposal.future.done() and (patience_s is None or not proposal.is_late)]
        if waited:
            await asyncio.wait(waited, timeout=patience_s)
            for proposal in inflight:
                proposal.is_late = not proposal.future.done()

    def take_completed(self) -> list[ProposalOutcome[Context]]:
        """All that has landed, each flight once."""
        completed = []
        for group, proposal in [(group, proposal) for group, proposal in self._inflight.items() if proposal.future.done()]:
            del self._inflight[group]
            error = proposal.future.exception()
            if error is not None and not isinstance(error, Exception):
                raise error
            completed.append(ProposalOutcome(group, proposal.context, proposal.future.result() if error is None else error))
        return completed

    def forget(self, group: int) -> Context | None:
        """The group is led no more: nobody wants to know what becomes of its flight. What that carried."""
        proposal = self._inflight.pop(group, None)
        return None if proposal is None else proposal.context
