"""The records that describe a promotion of a cluster's standby nodes."""

from __future__ import annotations

from datetime import datetime

from msgspec import Struct


class PromotedGroup(Struct, frozen=True, kw_only=True):
    """One Raft group after a forced promotion. It has kept every write that was acknowledged before `complete_until`."""

    group: str
    complete_until: datetime


class Promotion(Struct, frozen=True, kw_only=True):
    """The result of a promotion.

    Attributes:
        era: A number that grows with every promotion.
        held: Whether the cluster is on hold, and starts no jobs.
        groups: What each group has kept. This is empty for a planned promotion, which loses nothing.
    """

    era: int
    held: bool
    groups: tuple[PromotedGroup, ...]
