"""Takes redriven and discarded jobs out of the unsent failures, and lets a repaired group be reported again at once."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import cache
from typing import Final

from msgspec.structs import replace

from wheelsched.cli.check.failures import FailureScan
from wheelsched.cli.check.findings import CheckFindings, FailureKey, FailureTally
from wheelsched.cli.check.news import GROUPS_MAX, CheckState, NoticeLedger
from wheelsched.cli.check.tenant_api import TenantApi
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.core.errors import Forbidden, NotFound, WheelschedError
from wheelsched.core.instants import parse_instant

_EXAMINED_GROUPS_MAX: Final = 100


def apply_repairs(remote: NodeConnection, state: CheckState, found: CheckFindings, ignored: Collection[str]) -> CheckState:
    """Return the state without the failures that have been repaired. If the nodes cannot say, it stays as it is."""
    reader = _RepairReader(remote, found, ignored)
    with suppress(WheelschedError, CommandFailed):
        return replace(state, ledgers=state.ledgers | {name: reader.update(state.ledgers[name]) for name in state.destinations})
    return state


class _RepairReader:
    """Reads each job and queue once for all destinations."""

    def __init__(self, remote: NodeConnection, found: CheckFindings, ignored: Collection[str]) -> None:
        self._remote, self._found, self._ignored = remote, found, ignored
        self._is_repaired, self._deaths = cache(self._read_is_repaired), cache(self._read_deaths)

    def update(self, ledger: NoticeLedger) -> NoticeLedger:
        sent, unsent = dict(ledger.sent), dict(ledger.unsent)
        # What this check has just counted needs no second look, and groups that were merged at the limit cannot be counted again.
        carried = {key for key, tally in unsent.items() if tally != self._found.failures.get(key) and len(unsent) < GROUPS_MAX}
        examined = [key for key in unsent if key.kind == "dead" and (key in sent or key in carried)][:_EXAMINED_GROUPS_MAX]
        reset = {key for key in examined if key in sent and self._is_repaired(key.tenant, sent[key])}
        stale = [key for key in examined if key in carried and (key in reset or self._is_repaired(key.tenant, unsent[key]))]
        from_ms = min((unsent[key].first_at_ms for key in stale), default=0)
        for key in stale:
            if remaining := self._recount(key, unsent.pop(key), from_ms):
                unsent[key] = remaining
        return replace(ledger, unsent=list(unsent.items()), groups=[(key, at_ms) for key, at_ms in ledger.groups if key not in reset])

    def _read_is_repaired(self, tenant: str, tally: FailureTally) -> bool:
        try:
            job = TenantApi(self._remote, tenant).get(f"/v1/jobs/{tally.job_id}")
        except (NotFound, Forbidden) as error:
            return isinstance(error, NotFound)
        return job["status"] != "DEAD" or parse_instant(job["finished_at"]) != tally.last_at_ms

    def _read_deaths(self, tenant: str, queue: str, from_ms: int) -> dict[FailureKey, dict[str, int]] | None:
        scan = FailureScan(TenantApi(self._remote, tenant), queue, self._found.now_ms, ignored=self._ignored, paused=())
        with suppress(NotFound, Forbidden):
            deaths = scan.list_deaths(from_ms)
            return None if scan.is_cut_short else deaths
        return None

    def _recount(self, key: FailureKey, unsent: FailureTally, from_ms: int) -> FailureTally | None:
        """Count the jobs of the tally's period that are still dead. Later deaths are left to the next check, which reads them anyway."""
        if (deaths := self._deaths(key.tenant, key.queue, from_ms)) is None:
            return unsent
        left = sorted((at_ms, job_id) for job_id, at_ms in deaths.get(key, {}).items() if unsent.first_at_ms <= at_ms <= unsent.last_at_ms)
        return FailureTally(min(len(left), unsent.jobs), left[0][0], *left[-1]) if left else None
