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
    """Raise a restored group's fencing token counter to a minimum that is derived from the log entry's timestamp `stamp_ms`.

    A group counts as restored if its counter is past `FENCING_GAP`. Two restores of one backup start from the same counter, but the later
    one must issue higher tokens. The nodes of one restore must also agree, although they are restored separately. Only a time from the log
    is both the same on all replicas and higher for the later restore.
    """
    if state.format >= 2:
        state.fencing = max(state.fencing, stamp_ms * _TOKENS_PER_MS)
