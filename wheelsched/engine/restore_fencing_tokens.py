"""Keeps fencing tokens growing across restores.

A restored cluster must not reuse a token that another cluster has minted since the backup was taken. Otherwise that cluster's worker
could end the new attempt with its old lease token, and a store that remembers the highest token would reject the new worker.
"""

from __future__ import annotations

from typing import Final

from wheelsched.model.rows import GroupState

# A restore adds this to each group's counter. It is more than the lost cluster could have minted in years.
FENCING_GAP: Final = 1 << 32
# Far more than a group can mint in a millisecond. Tokens stay exact as JSON numbers until the year 2248.
_TOKENS_PER_MS: Final = 1_024


def follow_clock(state: GroupState, stamp_ms: int) -> None:
    """Raise a group's fencing token counter to a minimum that grows with `stamp_ms`, the log entry's timestamp.

    This is for groups that were restored from a backup, which are recognised by a counter past `FENCING_GAP`. If one backup is restored
    twice, both clusters start from the same counter, but the later one must issue higher tokens.

    The time comes from the log because nodes are restored separately, and all replicas must still compute the same minimum.
    """
    if state.format >= 2:
        state.fencing = max(state.fencing, stamp_ms * _TOKENS_PER_MS)
