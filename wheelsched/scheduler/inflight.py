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

Cargo = TypeVar("Cargo")

# Several times what a healthy group takes. Waiting this long is no need, it lets what comes due meanwhile go together.
PATIENCE_S: Final = 0.02


@dataclass(eq=False, slots=True)
class _Flight(Generic[Cargo]):
    future: asyncio.Future[list[Reply]]
    cargo: Cargo
    is_late: bool = False


class ProposalOutcome(NamedTuple, Generic[Cargo]):
    """What became of a flight: its replies, or why there are none (its group is led elsewhere, the outcome is unknown)."""

    group: int
    cargo: Cargo
    replies: list[Reply] | Exception


class InflightProposals(Generic[Cargo]):
    """What one part of the dispatcher has proposed and not heard of, at most one flight a group; `on_late()` is told when one lands that
    nobody waits for any more."""

    def __init__(self, replicas: Proposer, on_late: Callable[[], None]) -> None:
        self._replicas = replicas
        self._on_late = on_late
        self._flights: dict[int, _Flight[Cargo]] = {}

    def __contains__(self, group: int) -> bool:
        """Whether the group has one that was not taken yet."""
        return group in self._flights

    @property
    def have_landed(self) -> bool:
        """Whether any can be taken."""
        return any(flight.future.done() for flight in self._flights.values())

    def launch(self, group: int, commands: Sequence[AnyCommand], cargo: Cargo) -> None:
        """Propose what concerns one group; `cargo` comes back with the answer."""
        assert group not in self._flights
        try:
            future = self._replicas.propose_many([(group, command) for command in commands], own=True).future
        except Unavailable as error:  # refused before the log
            future = asyncio.get_running_loop().create_future()
            future.set_exception(error)
            future.exception()  # whoever led the group may be gone before it is taken; that is no lost error
        flight = self._flights[group] = _Flight(future, cargo)
        future.add_done_callback(lambda _: self._on_late() if flight.is_late else None)

    async def wait(self, patience_s: float | None) -> None:
        """Until all have landed that were launched since the last call, so long at most; None: until all have, however long."""
        flights = list(self._flights.values())
        waited = [flight.future for flight in flights if not flight.future.done() and (patience_s is None or not flight.is_late)]
        if waited:
            await asyncio.wait(waited, timeout=patience_s)
            for flight in flights:
                flight.is_late = not flight.future.done()

    def take_landed(self) -> list[ProposalOutcome[Cargo]]:
        """All that has landed, each flight once."""
        landed = []
        for group, flight in [(group, flight) for group, flight in self._flights.items() if flight.future.done()]:
            del self._flights[group]
            error = flight.future.exception()
            if error is not None and not isinstance(error, Exception):
                raise error
            landed.append(ProposalOutcome(group, flight.cargo, flight.future.result() if error is None else error))
        return landed

    def forget(self, group: int) -> Cargo | None:
        """The group is led no more: nobody wants to know what becomes of its flight. What that carried."""
        flight = self._flights.pop(group, None)
        return None if flight is None else flight.cargo
