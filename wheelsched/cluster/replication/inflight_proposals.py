"""Tracks proposals to several Raft groups so that no group waits for another.

A group that has lost its quorum does not respond until its leader steps down, a second or two later. So a loop that serves all groups must
never await them together. It keeps at most one proposal in flight per group, and moves on if that one is slow.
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

# Several times a healthy group's commit latency. The wait is not needed for correctness; it lets work that falls due meanwhile be batched.
PATIENCE_S: Final = 0.02


@dataclass(eq=False, slots=True)
class _Proposal(Generic[Context]):
    future: asyncio.Future[list[Reply]]
    context: Context
    is_late: bool = False


class ProposalOutcome(NamedTuple, Generic[Context]):
    """The result of a proposal: its replies, or the error if leadership was lost or the outcome is unknown."""

    group: int
    context: Context
    replies: list[Reply] | Exception


class InflightProposals(Generic[Context]):
    """Tracks a background loop's pending Raft proposals, at most one per group, so that a slow group does not hold up the others.

    `on_late` is called when a proposal completes after `wait` has timed out on it.
    """

    def __init__(self, replicas: Proposer, on_late: Callable[[], None]) -> None:
        self._replicas = replicas
        self._on_late = on_late
        self._inflight: dict[int, _Proposal[Context]] = {}

    def __contains__(self, group: int) -> bool:
        """Return whether the group has a proposal that `take_completed` has not returned yet, whether pending or completed."""
        return group in self._inflight

    @property
    def has_completed(self) -> bool:
        """Whether any proposal has completed and is waiting to be collected with `take_completed`."""
        return any(proposal.future.done() for proposal in self._inflight.values())

    def propose(self, group: int, commands: Sequence[AnyCommand], context: Context) -> None:
        """Propose commands to a group that has no proposal in flight. `context` is returned with the outcome."""
        assert group not in self._inflight
        try:
            future = self._replicas.propose_many([(group, command) for command in commands], own=True).future
        except Unavailable as error:  # rejected before reaching the log
            future = asyncio.get_running_loop().create_future()
            future.set_exception(error)
            future.exception()  # mark it as retrieved, since the group may be lost before the outcome is taken
        proposal = self._inflight[group] = _Proposal(future, context)
        future.add_done_callback(lambda _: self._on_late() if proposal.is_late else None)

    async def wait(self, patience_s: float | None) -> None:
        """Wait up to `patience_s` for the pending proposals, except those that an earlier call has already given up on.

        If `patience_s` is None, wait for all of them without a limit.
        """
        inflight = list(self._inflight.values())
        waited = [proposal.future for proposal in inflight if not proposal.future.done() and (patience_s is None or not proposal.is_late)]
        if waited:
            await asyncio.wait(waited, timeout=patience_s)
            for proposal in inflight:
                proposal.is_late = not proposal.future.done()

    def take_completed(self) -> list[ProposalOutcome[Context]]:
        """Remove the completed proposals and return their outcomes."""
        completed = []
        for group, proposal in [(group, proposal) for group, proposal in self._inflight.items() if proposal.future.done()]:
            del self._inflight[group]
            error = proposal.future.exception()
            if error is not None and not isinstance(error, Exception):
                raise error
            completed.append(ProposalOutcome(group, proposal.context, proposal.future.result() if error is None else error))
        return completed

    def forget(self, group: int) -> Context | None:
        """Stop tracking the proposal of a group that this node no longer leads. Return its context, or None if there was no proposal."""
        proposal = self._inflight.pop(group, None)
        return None if proposal is None else proposal.context
