"""The audit log: who changed what, merged from all groups, newest first."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from wheelsched.cluster.routing.paging import PageByteBudget, merged
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.model import audit, keys
from wheelsched.model.audit import AuditAuthor, AuditRow
from wheelsched.model.commands import RecordAudit
from wheelsched.runtime.pacer import paced
from wheelsched.services.tenants.auth import VIA
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

# A page ends after scanning this many rows, even if few matched. The next page continues from there.
SCANNED_MAX: Final = 20_000
_SCAN: Final = 200


class AuditFilter(msgspec.Struct, array_like=True, frozen=True):
    """The criteria of an audit listing. An empty `actor` or `action` matches any row, and times are in [from_ms, to_ms).

    `actor` is a token's name or id, or a person for whom a proxy acted. If `tenant` is None, the rows of all tenants and of the cluster
    itself match.
    """

    tenant: str | None
    actor: str = ""
    action: str = ""
    from_ms: int = 0
    to_ms: int = 1 << 62

    def matches(self, row: AuditRow) -> bool:
        author = row.author
        actors = ("", author.name, author.token_id, *author.name.split(VIA, 1))
        return self.tenant in (None, row.tenant) and self.actor in actors and self.action in ("", author.action)


AuditPage = tuple[list[AuditRow], bytes | None]
LIST_AUDIT: Final[Rpc[AuditPage]] = Rpc("list_audit", tuple[AuditFilter, list[int], bytes, int], AuditPage, is_safe=True)


class AuditLog:
    """Reads the audit log, which records who changed what, and writes the records that no command writes.

    Usually the command that makes a change also writes its audit record. Use `note` for an action that takes many commands, or none.
    """

    def __init__(self, store: Store, leaders: LeaderRouter) -> None:
        self._store = store
        self._leaders = leaders
        leaders.serve(LIST_AUDIT, self._page_here)

    async def note(self, author: AuditAuthor, tenant: str, thing: str) -> None:
        """Write an audit record that `author` acted on `thing`. Use this for an action that is carried out by many commands, or by none."""
        await self._leaders.propose_meta(RecordAudit(author, tenant, thing))

    async def page(self, wanted: AuditFilter, *, after: bytes, limit: int) -> AuditPage:
        """Return the records after the cursor `after`, newest first, and the next cursor (None on the last page)."""
        if wanted.to_ms <= wanted.from_ms:
            return [], None
        pages = await self._leaders.ask_all(LIST_AUDIT, lambda groups: (wanted, groups, after, limit), also=(keys.META_GROUP,))
        return merged(pages, audit.place_of, limit)

    async def _page_here(self, wanted: AuditFilter, groups: Sequence[int], after: bytes, limit: int) -> AuditPage:
        self._leaders.require(*groups)
        found: list[AuditRow] = []
        budget = PageByteBudget()
        rows = heapq.merge(*(self._rows(group, wanted, after) for group in groups))
        async for count, (sort_key, data) in paced(enumerate(rows), wanted.tenant or ""):
            if count == SCANNED_MAX:
                return found, sort_key
            row = audit.decode(data)
            if not wanted.matches(row):
                continue
            if len(found) == limit or not budget.takes(row):
                return found, audit.place_of(found[-1])
            found.append(row)
        return found, None

    def _rows(self, group: int, wanted: AuditFilter, after: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield (sort key, row) for a group's records in the filter's time range, newest first."""
        prefix = audit.audit_prefix(group)
        start = prefix + (after + b"\0" if after else audit.place(wanted.to_ms - 1))
        end = prefix + audit.place(wanted.from_ms - 1) if wanted.from_ms else keys.prefix_end(prefix)
        for key, data in scan_rows(self._store, keys.META, start, end, size=_SCAN):
            yield key[len(prefix) :], data
