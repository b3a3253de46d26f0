"""Reads the tallies of bulk actions, and applies the changes that only a group's leader can complete."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.ids import group_of
from wheelsched.model import keys
from wheelsched.model.bulk import BulkTally, decode_tally, tally_key
from wheelsched.model.commands import ChangeSelected, Reply
from wheelsched.services.jobs.service import JobService
from wheelsched.store import Store

TALLY: Final[Rpc[BulkTally]] = Rpc("bulk_tally", tuple[list[int], bytes], BulkTally, is_safe=True)
CHANGE: Final[Rpc[Reply]] = Rpc("bulk_change", tuple[ChangeSelected], Reply, is_safe=True)


class BulkTallies:
    """Asks the leaders about the changes of a bulk action."""

    def __init__(self, store: Store, jobs: JobService, leaders: LeaderRouter) -> None:
        self._store = store
        self._leaders = leaders
        leaders.serve(TALLY, self._total_here)
        leaders.serve(CHANGE, jobs.change)

    async def total(self, tally: bytes, groups: Sequence[int] | None) -> BulkTally:
        """Return what the action with the id `tally` has changed in these groups, or in all if `groups` is None."""
        return sum(await self._leaders.ask_all(TALLY, lambda led: (led, tally), only=groups), BulkTally())

    async def change_at_leader(self, command: ChangeSelected) -> Reply:
        """Cancel or run a schedule's pending occurrence. That needs the time of the next one, which only the leader can compute."""
        return await self._leaders.ask(group_of(command.job_id, self._leaders.group_count), CHANGE, command)

    def _total_here(self, groups: Sequence[int], tally: bytes) -> BulkTally:
        self._leaders.require(*groups)
        rows = self._store.multiget(keys.META, [tally_key(group, tally) for group in groups])
        return sum(map(decode_tally, filter(None, rows)), BulkTally())
