"""What a forced promotion of the standby nodes stores: a seal on each node that takes part, and a row in each group."""

from __future__ import annotations

from typing import Final

import msgspec

from wheelsched.core.invariants import invariant
from wheelsched.model.keys import group_prefix

_FORMAT: Final = b"\x01"
PROMOTION_LETTER: Final = b"P"
# Each era has its own range of Raft terms, so a term alone tells whether a message was sent before or after a promotion.
TERMS_PER_ERA: Final = 1_000_000_000


class ForcedPromotionSeal(msgspec.Struct, array_like=True, frozen=True):
    """A standby node's durable promise to take part in a forced promotion, in which standby nodes take over the cluster.

    The node also promises to accept nothing more from any node that does not take part.

    `era`: the number of the promotion, which is higher than that of any earlier promotion.
    `nodes`: the raft ids of the standby nodes that take part, in ascending order.
    `left_out`: the names of the standby nodes that do not take part, by raft id.
    `old_side`: the names of all other members, by raft id.
    `hold`: no job starts after the promotion until an operator releases the cluster.
    """

    era: int
    nodes: tuple[int, ...]
    left_out: dict[int, str]
    old_side: dict[int, str]
    hold: bool = False

    @property
    def first_term(self) -> int:
        """The lowest Raft term that groups use after this promotion."""
        return self.era * TERMS_PER_ERA

    def excluded(self) -> dict[int, str]:
        """Return the names of all members that do not take part, by raft id."""
        return self.old_side | self.left_out

    def may_replace(self, earlier: ForcedPromotionSeal) -> bool:
        """Return whether a node may replace its existing promise, `earlier`, with this promise.

        A promise for a later promotion (a higher `era`) is always allowed, and a promise for an earlier promotion never is. Within the same
        promotion, the new promise may only be stricter: it must not add a node, readmit an excluded node or clear `hold`.
        """
        if self.era != earlier.era:
            return self.era > earlier.era
        return set(self.nodes) <= set(earlier.nodes) and self.excluded().keys() >= earlier.excluded().keys() and self.hold >= earlier.hold


class PromotionRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A group's record of its latest forced promotion. The group kept every write that was acknowledged before `complete_until_ms`."""

    era: int
    complete_until_ms: int


def promotion_key(group: int) -> bytes:
    """Return the key of a group's `PromotionRow` in the `meta` family."""
    return group_prefix(group) + PROMOTION_LETTER


def encode(row: PromotionRow) -> bytes:
    return _FORMAT + msgspec.msgpack.encode(row)


def decode(data: bytes) -> PromotionRow:
    invariant(data[:1] == _FORMAT, "row_format_known", first_byte=data[:1])
    return msgspec.msgpack.decode(data[1:], type=PromotionRow)
