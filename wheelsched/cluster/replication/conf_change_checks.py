"""Decides which membership changes may be proposed. Raft keeps every change safe; these rules also keep the group available.

Arbitrary joint changes can reach a configuration that too few replicas hold (etcd-io/raft #372). So a change adds at most one voter and
removes at most one, and the new voter must be a learner that has nearly caught up.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from wheelsched.core.errors import InvalidRequest, Unavailable
from wheelsched.raft import Configuration, MemberChange, MemberChangeKind

# A learner that lacks more entries is not promoted, because writes would wait for it.
CAUGHT_UP_ENTRIES: Final = 1_000


def check_change(
    configuration: Configuration,
    changes: Sequence[MemberChange],
    *,
    matches: Mapping[int, int],
    last_index: int,
    voters_min: int,
    force: bool,
) -> None:
    """Raise `InvalidRequest` if the change is not allowed, or `Unavailable` if it may be allowed later.

    `matches`: by node id, the index of the last entry that each member is known to hold.
    `force`: allow the group to drop below `voters_min` voters.
    """
    if configuration.is_joint:
        raise Unavailable("the group is in the middle of another membership change; retry shortly", retry_after_s=1)
    before = set(configuration.voters)
    after = set(before)
    for change in changes:
        if change.kind is MemberChangeKind.ADD_VOTER:
            after.add(change.node_id)
        else:
            after.discard(change.node_id)
    entering, leaving = sorted(after - before), sorted(before - after)
    if len(entering) > 1 or len(leaving) > 1:
        raise InvalidRequest(f"a change can add one voter and remove one, but this adds {entering} and removes {leaving}; split it")
    for node_id in entering:
        if node_id not in configuration.learners:
            raise InvalidRequest(f"node {node_id} is not a learner in the group; add it as a learner first")
        match = matches.get(node_id, 0)
        if not match:
            # Reject this even if the log is short: a majority that needs this node would have to wait for a whole snapshot.
            raise Unavailable(f"node {node_id} has no data for the group yet; promote it after its snapshot arrives", retry_after_s=1)
        behind = last_index - match
        if behind > CAUGHT_UP_ENTRIES:
            detail = f"node {node_id} is {behind} entries behind, but the limit is {CAUGHT_UP_ENTRIES}; promote it when it has caught up"
            raise Unavailable(detail, retry_after_s=1)
    if not after:
        raise InvalidRequest("the group would be left without a voter")
    if leaving and not entering and len(after) < voters_min and not force:
        raise InvalidRequest(
            f"only {len(after)} voters would remain, but {voters_min} are required; replace node {leaving[0]}, or use force"
        )
