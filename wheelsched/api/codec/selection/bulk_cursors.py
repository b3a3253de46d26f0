"""The cursor of a bulk action. It holds the action's bound, how far the action has got, and which changes have been reported."""

from __future__ import annotations

from typing import TypeVar

import msgspec

from wheelsched.api.codec.cursors import CursorCodec
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.schemas.problem import invalid
from wheelsched.model.bulk import BulkTally
from wheelsched.services.jobs.bulk_bound import Mark
from wheelsched.services.jobs.bulk_candidates import CancelTurn


class Ledger(msgspec.Struct, array_like=True, frozen=True):
    """Identifies an action's tally, and says how much of it earlier responses have reported."""

    number: int  # also the `dedup_id` of the action's commands
    started_at_ms: int
    reported: BulkTally = msgspec.field(default_factory=BulkTally)


class Pass(msgspec.Struct, array_like=True, frozen=True):
    """One scan of a cancellation, which takes the jobs up to its `turn` whose `fire_at` is from `from_ms` to before `to_ms`."""

    turn: CancelTurn = CancelTurn.FREE
    from_ms: int = 0
    to_ms: int = 2**62


class FilterPosition(msgspec.Struct, array_like=True, frozen=True):
    """A position among the jobs that match a filter. `following` covers the jobs that the current pass has left for a later turn."""

    marks: list[Mark]
    is_descending: bool = False
    after: bytes | None = None
    current: Pass = Pass()
    following: Pass | None = None


class IdPosition(msgspec.Struct, array_like=True, frozen=True):
    """A position in a list of ids. Their order is recorded, because changed jobs cannot be sorted in the same way again."""

    left: list[int]  # the indexes of the selected ids that are still to be changed
    refused: dict[str, int] = {}  # the ids that were not selected, until a response has reported them


Position = TypeVar("Position", FilterPosition, IdPosition)


def encode(codec: CursorCodec, ledger: Ledger, position: FilterPosition | IdPosition | None) -> str | None:
    """Return the cursor for a position, or None if `position` is None because the action is complete."""
    return codec.cursor(None if position is None else msgspec.msgpack.encode((ledger, position)))


def decode(codec: CursorCodec, cursor: str, kind: type[Position]) -> tuple[Ledger, Position]:
    """Return what `encode` put into a cursor. Raise `InvalidRequest` if it belongs to another action or selection."""
    try:
        ledger, position = msgspec.msgpack.decode(codec.open(cursor), type=tuple[Ledger, msgspec.Raw])
        if not (0 < ledger.number < 2**63 and 0 <= ledger.started_at_ms < 2**63):
            raise invalid_cursor()
        return ledger, msgspec.msgpack.decode(position, type=kind)
    except (InvalidRequest, msgspec.DecodeError):
        raise invalid_cursor() from None


def invalid_cursor() -> InvalidRequest:
    return invalid("/cursor", "the cursor is invalid or belongs to a different action or selection of jobs; start again without a cursor")
