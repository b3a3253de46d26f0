"""The messages with which a node reports its usage of queue limits, and the coordinator grants it a share (`limit_coordinator.py`).

They are encoded as arrays, so the order of their fields is part of the protocol between releases.
"""

from __future__ import annotations

from typing import Final

import msgspec

# How long a node may use its tokens, counted from when it asked for them.
TOKENS_MS: Final = 1_000

DONE: Final = 0
REPORT_ALL: Final = 1  # the coordinator is new or lacks the node's state, and needs a full report
LATE: Final = 2  # a newer report from the node has already been processed


class QueueLimitUsage(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One node's usage of a queue's cluster-wide concurrency and rate limits, as reported to the node that divides them.

    `allowance`: how many jobs the node may currently run at once, or negative if it knows of no concurrency limit.
    `running`: the jobs that are running in the groups that it leads.
    `reserved`: the jobs that it is in the process of claiming.
    `ready`: how many more jobs it could start.
    `tokens`: the unused rate tokens that it keeps.
    `returned`: the unused rate tokens that it gives back.
    `idle_ms`: the time since a job last started in its groups, or `NEVER_STARTED`. It is None if the node knows of no strict rate limit.
    """

    tenant: str
    queue: str
    allowance: int
    running: int
    reserved: int
    ready: int
    tokens: int = 0
    returned: int = 0
    idle_ms: int | None = None


class LimitUsageReport(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A node's report of its usage of queue limits. It goes to the *coordinator*, the node that divides the limits among the cluster.

    `token`: identifies the coordinator that the node last heard from.
    `run_id`: identifies this run of the node's process.
    `number`: increases with each report.
    `epoch`: increases whenever the node gains or loses a group.
    `led`: the (group, term) pairs that the node leads, or None if unchanged. A report with `led` covers all queues that have limits.
    """

    token: int
    run_id: int
    number: int
    epoch: int
    led: list[tuple[int, int]] | None
    entries: list[QueueLimitUsage]


class QueueLimitShareGrant(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The share of one queue's cluster-wide limits that a node is granted in response to its usage report.

    `allowance`: how many jobs the node may have running from now on.
    `is_wanted`: other nodes have jobs waiting for any capacity that this node frees.
    `tokens`: additional rate tokens.
    `again_ms`: how long to wait before asking for more tokens, or 0 if there is no need to ask.
    `is_limited`: False if the two nodes disagree about the queue's limits, because a settings change has reached only one of them. The
    reporting node must then report again later.
    """

    allowance: int
    is_wanted: bool = False
    tokens: int = 0
    again_ms: int = 0
    is_limited: bool = True


class QueueLimitSharesResponse(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The response to a node's `LimitUsageReport`, with the node's new shares of the cluster-wide queue limits.

    If `result` is `DONE`, `given` has one item for each reported queue, in order.
    """

    token: int
    result: int
    given: list[QueueLimitShareGrant]
