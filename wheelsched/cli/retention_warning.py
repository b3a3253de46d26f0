"""Says what a queue's shorter retention deletes, before it is saved. The console's `retention-warning.js` follows the same rules."""

from __future__ import annotations

import sys
from typing import Any, Final

from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.cli.shared.options import confirm
from wheelsched.cli.shared.output import print_notice
from wheelsched.core.errors import NotFound, WheelschedError
from wheelsched.core.instants import format_instant, to_ms
from wheelsched.core.limits import DEAD_RETENTION_MS

_UNITS: Final = (("day", 86_400), ("hour", 3_600), ("minute", 60))
_TIMEOUT_S: Final = 15


def confirm_retention(remote: NodeConnection, name: str, retention_s: float, *, yes: bool) -> None:
    """Warn if a queue's finished jobs would be kept for less time, and ask on a terminal. A script that reads the output is not asked."""
    remote = remote.with_timeout(timeout_s=_TIMEOUT_S, retries=0)
    try:
        warning = _warning(remote, remote.call_json(remote.client.queues.get, name), retention_s)
    except NotFound:
        return
    except WheelschedError:  # The token may lack the read scope, and the change must work while a group has no leader.
        warning = f"Finished jobs will be kept for {_in_words(retention_s)}. Any older ones are deleted, and could not be counted."
    if warning is None:
        return
    print_notice(f"warning: {warning}")
    if not yes and sys.stdin.isatty() and sys.stdout.isatty():
        confirm("change the retention")


def _warning(remote: NodeConnection, queue: dict[str, Any], retention_s: float) -> str | None:
    before_s = queue["settings"]["retention_s"]
    stored = {
        status: count
        for status in ("SUCCEEDED", "CANCELLED", "SKIPPED", "DEAD")
        if (count := sum(queue["depth"].get(status, {}).values())) and _kept_ms(status, retention_s) < _kept_ms(status, before_s)
    }
    if not (total := sum(stored.values())):
        return None
    expired = sum(_expired_at_most(remote, queue["name"], status, retention_s, count) for status, count in stored.items())
    jobs = f"{total:,} finished job{'s' * (total != 1)}"
    if expired:
        effect = f"This deletes up to {expired:,} of the queue's {jobs} now, and cannot be undone."
    else:
        effect = f"That also applies to the queue's {jobs}, of which none is that old yet."
    return f"Finished jobs will be kept for {_in_words(retention_s)} instead of {_in_words(before_s)}. {effect}"


def _kept_ms(status: str, retention_s: float) -> int:
    return max(to_ms(retention_s), DEAD_RETENTION_MS if status == "DEAD" else 0)


def _expired_at_most(remote: NodeConnection, queue: str, status: str, retention_s: float, stored_count: int) -> int:
    """Return an upper bound for the jobs with this status that have outlived the retention.

    A filter has only the due time. A job that has run was due before it finished, but any other may have finished long before that.
    """
    if status in ("CANCELLED", "SKIPPED") or (now_ms := remote.node_time_ms) is None:
        return stored_count
    to_at = format_instant(now_ms + 1_000 - _kept_ms(status, retention_s))
    try:
        counted = remote.client.jobs.change_many("discard", dry_run=True, finished=True, queue=queue, status=status, to_at=to_at)
    except WheelschedError:
        return stored_count
    return counted.matched if counted.is_exact else stored_count


def _in_words(seconds: float) -> str:
    """Return a duration with its unit spelled out, as in `1 minute`. Somebody who types `1m` may mean a month."""
    unit, unit_s = next(((unit, unit_s) for unit, unit_s in _UNITS if seconds and seconds % unit_s == 0), ("second", 1))
    return f"{seconds / unit_s:.12g} {unit}{'s' * (seconds != unit_s)}"
