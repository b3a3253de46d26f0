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
    """Raise the counter of a restored group (one whose counter is past `FENCING_GAP`) to a value derived from the entry's time.

    Two restores of one backup start from the same counter, and the nodes of one restore must agree although they are restored
    separately. Only a time that comes through the log is both the same on all replicas and higher for the later restore."""
    if state.format >= 2:
        state.fencing = max(state.fencing, stamp_ms * _TOKENS_PER_MS)
