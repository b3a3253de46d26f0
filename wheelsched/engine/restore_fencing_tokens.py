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
    """Raise a restored group's fencing token counter to a minimum that is proportional to `stamp_ms`, the log entry's timestamp.

    If one backup is restored twice, both clusters start from the same counter. Tying the counter to the time makes the later cluster issue
    higher tokens. The caller recognises a restored group by its counter, which is at least `FENCING_GAP`.

    The minimum cannot be set during the restore itself. Nodes are restored separately, so they would read different times, whereas the log
    gives every replica the same time.
    """
    if state.format >= 2:
        state.fencing = max(state.fencing, stamp_ms * _TOKENS_PER_MS)
