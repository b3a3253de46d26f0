"""Decides whether a problem that is no longer listed has ended, or only cannot be seen. It does no I/O and reads no clock.

Nodes keep most problems in memory. Such a problem has ended only if its *witnesses*, the nodes that could know of it, are responding, and
have been running for long enough to find it again.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.cli.check.findings import CALLBACK_FAILING, OVERDUE, RETRYING, SINK_BEHIND, UNAVAILABLE, CheckFindings, ProblemKey
from wheelsched.cli.check.news import CheckState

# How long a node may need to find a problem again. The slowest is `disk-slow`, apart from the archive, which is written hourly.
REDISCOVERY_MS: Final = 300_000
_ARCHIVE_REDISCOVERY_MS: Final = 3_600_000 + REDISCOVERY_MS
# These follow from replicated data, so a response from all leaders settles them.
_REPLICATED_CODES: Final = frozenset({OVERDUE, RETRYING, SINK_BEHIND, "no-leader", "held"})
# So do these, once the leaders have loaded the queue.
_BACKLOG_CODES: Final = frozenset({"at-cap", "no-worker", "late", "key-blocked"})
# The nodes that these name are their only witnesses. Any node may be a witness of another code.
_NODE_CODES: Final = frozenset(
    {"certificate-expires", "clock-off", "disk-low", "disk-slow", "dispatch-late", "link-broken", "not-ready", "store-damaged"}
)
# These concern the cluster, although they name the node that noticed.
_MOVING_CODES: Final = frozenset({"archive-behind", "backup-old", "group-stalled"})


def hold_unproven(state: CheckState, found: CheckFindings) -> tuple[CheckState, CheckFindings]:
    """Add the open problems that may only be out of sight to `undecided`. Return the state to keep, and those findings."""
    absent = {key for ledger in state.ledgers.values() for key, _ in ledger.problems if key not in found.problems}
    earlier, absent_since = dict(state.absent_since), {}
    if found.listed_codes.isdisjoint(("node-down", "incomplete")) and not _is_outage(found):
        absent_since = {key: min(earlier.get(key, found.now_ms), found.now_ms) for key in absent if key.source in found.sources}
    state = replace(state, absent_since=sorted(absent_since.items()))
    if found.members and "backup-old" in found.listed_codes:
        state = replace(state, backup_members_version=None if found.members.share_backup_times else found.members.version)
    unproven = {key for key in absent if not _has_ended(key, state, found, absent_since.get(key, found.now_ms))}
    return state, replace(found, undecided=found.undecided | unproven)


def _is_outage(found: CheckFindings) -> bool:
    return found.has_problem(UNAVAILABLE) or "no-leader" in found.listed_codes


def _has_ended(key: ProblemKey, state: CheckState, found: CheckFindings, absent_since_ms: int) -> bool:
    if key.source == "check":
        return True
    if _is_outage(found) or _is_hidden(key, state, found):
        return False
    if key.code in _REPLICATED_CODES or (key.code in _BACKLOG_CODES and (key.tenant, key.queue) not in found.unmeasured_queues):
        return True
    needed_ms = {"node-down": 0, "archive-behind": _ARCHIVE_REDISCOVERY_MS}.get(key.code, REDISCOVERY_MS)
    if found.members is None:  # The token may not list the nodes, so any of them may have just restarted.
        return found.now_ms - absent_since_ms >= needed_ms
    uptimes_ms = found.members.uptimes_ms
    if key.code in _MOVING_CODES and key.subject not in ("", *uptimes_ms) and found.now_ms - absent_since_ms < needed_ms:
        return False  # The node that noticed has been removed, and the others have only just taken over its work.
    if key.code == "node-down" or (key.source == "risks" and key.code in _NODE_CODES):
        uptimes_ms = {name: uptime_ms for name, uptime_ms in uptimes_ms.items() if name in key.subject.split()}
    return all(uptime_ms is not None and uptime_ms >= needed_ms for uptime_ms in uptimes_ms.values())


def _is_hidden(key: ProblemKey, state: CheckState, found: CheckFindings) -> bool:
    """Return whether something other than the problem's end explains its absence, however long its witnesses have been running."""
    if key.code in _MOVING_CODES and key.code in found.listed_codes:
        return True
    if key.code == "backup-old" and found.members:  # The only node that knew may have been replaced.
        return state.backup_members_version not in (None, found.members.version)
    if key.source == "overview" or key.code in (CALLBACK_FAILING, SINK_BEHIND):  # These responses omit a node that is merely slow.
        return key.code not in ("node-down", "no-leader", "held") and not found.listed_codes.isdisjoint(("node-down", "incomplete"))
    return False
