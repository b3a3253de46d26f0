"""Keeps fencing tokens growing across restores and forced promotions.

A restored cluster must not reuse a token that another cluster has minted since the backup was taken. Otherwise that cluster's worker
could end the new attempt with its old lease token, and a store that remembers the highest token would reject the new worker.

Only the clock orders clusters that know nothing of each other. Since format 3, a group's counter jumps to the clock once, when it is
restored or promoted, and then counts claims. It thus falls behind the clock, and the next jump overtakes it even if its cluster is still
running. In format 2 the counter follows the clock at every entry.
"""

from __future__ import annotations

from typing import Final

from wheelsched.model.rows import GroupState

# The jump that is used where the clock cannot be. It is more than the lost cluster could have minted in years.
FENCING_GAP: Final = 1 << 32
# Far more than a group can mint in a millisecond. Tokens stay exact as JSON numbers until the year 2248.
_TOKENS_PER_MS: Final = 1_024


def follow_clock(state: GroupState, stamp_ms: int) -> None:
    """Raise a restored group's fencing token counter to a minimum that is proportional to `stamp_ms`, the log entry's timestamp.

    If one backup is restored twice, both clusters start from the same counter. Tying the counter to the time makes the later cluster issue
    higher tokens. The caller recognises a restored group by its counter, which is at least `FENCING_GAP`.

    The minimum cannot be set during the restore itself. Nodes are restored separately, so they would read different times, whereas the log
    gives every replica the same time.
    """
    if state.format >= 2:
        state.fencing = max(state.fencing, stamp_ms * _TOKENS_PER_MS)


def jump_to_clock(state: GroupState, stamp_ms: int, *, since_ms: int) -> None:
    """Raise a group's counter above the tokens of any other cluster that has had the same group since the time `since_ms`.

    If the counter is ahead of the clock, add a gap that grows with the time instead, so that a later jump is still higher.
    """
    by_clock = stamp_ms * _TOKENS_PER_MS
    state.fencing = by_clock if by_clock > state.fencing else state.fencing + FENCING_GAP + max(stamp_ms - since_ms, 0) * _TOKENS_PER_MS
    state.is_just_restored = False


def restored_counter(state: GroupState) -> int:
    """Return the counter with which a restored group starts, given its state in the backup.

    A counter that came from the clock must not be put ahead of it, or all restores would start from the same number until it caught up.
    """
    if state.fencing >= FENCING_GAP and state.format >= 3:
        return state.fencing
    second = 1_000 * _TOKENS_PER_MS
    follows_clock = state.format == 2 and FENCING_GAP <= state.fencing <= state.time_ms * _TOKENS_PER_MS + second
    return state.fencing + (second if follows_clock else FENCING_GAP)
