"""Decides whether a problem that is no longer listed has ended, or only cannot be seen. It does no I/O and reads no clock.

Nodes keep most problems in memory. Such a problem has ended only if its *witnesses*, the nodes that could know of it, are responding, and
have been running for long enough to find it again.
"""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.cli.check.findings import UNAVAILABLE, CheckFindings, ProblemKey
from wheelsched.cli.check.news import CheckState
from wheelsched.core.problem_kind import ProblemWitness
from wheelsched.core.problems import problem_kind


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
    kind = problem_kind(key.code)
    is_loaded = (key.tenant, key.queue) not in found.unmeasured_queues
    if kind.witness is ProblemWitness.LEADERS or (kind.witness is ProblemWitness.LOADED_LEADERS and is_loaded):
        return True
    needed_ms = kind.rediscovery_ms
    if found.members is None:  # The token may not list the nodes, so any of them may have just restarted.
        return found.now_ms - absent_since_ms >= needed_ms
    uptimes_ms = found.members.uptimes_ms
    has_moved = kind.witness is ProblemWitness.NOTICING_NODE and key.subject not in ("", *uptimes_ms)
    if has_moved and found.now_ms - absent_since_ms < needed_ms:
        return False  # The node that noticed has been removed, and the others have only just taken over its work.
    if kind.witness is ProblemWitness.NAMED_NODES and key.subject:  # The overview names a node only if it is down.
        uptimes_ms = {name: uptime_ms for name, uptime_ms in uptimes_ms.items() if name in key.subject.split()}
    return all(uptime_ms is not None and uptime_ms >= needed_ms for uptime_ms in uptimes_ms.values())


def _is_hidden(key: ProblemKey, state: CheckState, found: CheckFindings) -> bool:
    """Return whether something other than the problem's end explains its absence, however long its witnesses have been running."""
    kind = problem_kind(key.code)
    if kind.witness is ProblemWitness.NOTICING_NODE and key.code in found.listed_codes:
        return True
    if key.code == "backup-old" and found.members:  # The only node that knew may have been replaced.
        return state.backup_members_version not in (None, found.members.version)
    if kind.hidden_by_missing_node == "everywhere" or (kind.hidden_by_missing_node == "in the overview" and key.source == "overview"):
        return not found.listed_codes.isdisjoint(("node-down", "incomplete"))
    return False
