"""Decides which files of a group's backup have expired."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

from wheelsched.services.backup.continuous.layout import LogChain, head_time_ms

# A reader falls back to these heads if the newest is damaged.
HEADS_RECENT = 16
# The first head of each hour is kept for much longer, so that a slow copy of the backup still finds one of those that it has listed.
_HOUR_MS: Final = 3_600_000
_HOURLY_HEADS_MAX: Final = 168
# So are the first few heads, because a group's very first may end before another group's base copy.
_OLDEST_HEADS: Final = 4


def drop_expired(chains: list[LogChain], before_ms: int, lost_bases: Container[str]) -> None:
    """Forget what only a restore to a time before `before_ms` would need. The newest restorable state is always kept."""
    while any(base.id not in lost_bases for chain in chains[1:] for base in chain.bases) and chains[0].until_ms < before_ms:
        del chains[0]
    for chain in chains:
        old = (number for number, base in enumerate(chain.bases) if base.time_ms <= before_ms and base.id not in lost_bases)
        del chain.bases[: max(old, default=0)]
        if chain.bases:
            chain.first_segment = chain.bases[0].segment
        while len(chain.tags) > 1 and chain.tags[1][0] <= chain.first_segment:
            del chain.tags[0]


def expired_heads(names: Sequence[str], before_ms: int) -> set[str]:
    """Return which of a group's heads, given in order, can be deleted if no restore goes further back than `before_ms`."""
    unexpired = [name for name in names if head_time_ms(name) >= before_ms]
    first_of_hour = {head_time_ms(name) // _HOUR_MS: name for name in reversed(unexpired)}
    return set(names[:-HEADS_RECENT]).difference(unexpired[:_OLDEST_HEADS], sorted(first_of_hour.values())[-_HOURLY_HEADS_MAX:])
