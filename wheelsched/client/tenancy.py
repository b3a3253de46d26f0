"""`client.tokens`, `client.tenants` and `client.audit`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

import msgspec
from msgspec import UNSET, UnsetType

from wheelsched.client.calls import Calls, given, paging
from wheelsched.client.encoding import encode_object, format_instant, path_segment
from wheelsched.client.transport import Repeat
from wheelsched.client.types import AuditEntry, MadeToken, Page, Tenant, Token
from wheelsched.contract.names import ScopeName
from wheelsched.core.errors import NotFound


class _TokenPage(msgspec.Struct):
    tokens: tuple[Token, ...]
    next_cursor: str | None = None


class _TenantPage(msgspec.Struct):
    tenants: tuple[Tenant, ...]
    next_cursor: str | None = None


class _AuditPage(msgspec.Struct):
    entries: tuple[AuditEntry, ...]
    next_cursor: str | None = None


class Tokens:
    """`client.tokens`: of the tenant that the client acts for, or of all where its token stands for none and names none."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def create(
        self,
        name: str,
        *,
        scopes: Sequence[ScopeName],
        queues: Sequence[str] | None = None,
        expires_at: datetime | str | None = None,
        tenant: str | UnsetType | None = UNSET,
    ) -> MadeToken:
        """Make a token; `token` of the answer is shown now and never again. `tenant` None: a cluster token.

        Never repeated once it was sent: of a lost answer a token stays that nobody has, to be revoked.
        """
        body = given(name=name, scopes=list(scopes), queues=None if queues is None else list(queues))
        if expires_at is not None:
            body["expires_at"] = format_instant(expires_at)
        if tenant is not UNSET:
            body["tenant"] = tenant
        return await self._calls.ask("POST", "/v1/tokens", MadeToken, body=encode_object(body), repeat=Repeat.REFUSED)

    async def list(self, *, limit: int | None = None, cursor: str | None = None) -> Page[Token]:
        """One page of tokens, without what is secret."""
        page = await self._calls.ask("GET", "/v1/tokens", _TokenPage, query=paging(limit, cursor))
        return Page(items=page.tokens, next_cursor=page.next_cursor)

    async def rotate(self, token_id: str, *, overlap_s: float | None = None, expires_at: datetime | str | None = None) -> MadeToken:
        """Make a token that takes the place of another, which goes on for `overlap_s` (a day). Repeated as `create` is."""
        body = given(overlap_s=overlap_s, expires_at=None if expires_at is None else format_instant(expires_at))
        path = f"/v1/tokens/{path_segment(token_id)}:rotate"
        return await self._calls.ask("POST", path, MadeToken, body=encode_object(body), repeat=Repeat.REFUSED)

    async def revoke(self, token_id: str) -> None:
        """It is good for nothing any more, on every node within a second. Raises `NotFound` if there is none."""
        await self._calls.transport.call("DELETE", f"/v1/tokens/{path_segment(token_id)}", echo=NotFound)


class Audit:
    """`client.audit`: who changed what, for 90 days. Of the tenant that the client acts for, or of all as with `client.tokens`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(
        self,
        *,
        from_: datetime | str | None = None,
        to: datetime | str | None = None,
        actor: str | None = None,
        action: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> Page[AuditEntry]:
        """One page, newest first. `actor`: a token's name or id."""
        since, until = (None if instant is None else format_instant(instant) for instant in (from_, to))
        query = {"from": since, "to": until, "actor": actor, "action": action}
        asked = [(name, value) for name, value in query.items() if value is not None]
        page = await self._calls.ask("GET", "/v1/audit", _AuditPage, query=[*asked, *paging(limit, cursor)])
        return Page(items=page.entries, next_cursor=page.next_cursor)


class Tenants:
    """`client.tenants`, for cluster tokens."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def put(
        self,
        name: str,
        *,
        weight: int | None = None,
        max_concurrency: int | None = None,
        creates_per_s: int | None = None,
        max_pending: int | None = None,
        max_stored_bytes: int | None = None,
        max_due_per_minute: int | None = None,
    ) -> Tenant:
        """Make the tenant, or replace its settings (see `TenantSettings`); what is left out returns to its default."""
        body = given(
            weight=weight,
            max_concurrency=max_concurrency,
            creates_per_s=creates_per_s,
            max_pending=max_pending,
            max_stored_bytes=max_stored_bytes,
            max_due_per_minute=max_due_per_minute,
        )
        return await self._calls.ask("PUT", _path(name), Tenant, body=encode_object(body))

    async def get(self, name: str) -> Tenant:
        return await self._calls.ask("GET", _path(name), Tenant)

    async def list(self, *, limit: int | None = None, cursor: str | None = None) -> Page[Tenant]:
        """One page of tenants by name."""
        page = await self._calls.ask("GET", "/v1/tenants", _TenantPage, query=paging(limit, cursor))
        return Page(items=page.tenants, next_cursor=page.next_cursor)

    async def delete(self, name: str) -> Tenant:
        """From now on nobody knows it; what it has goes in the background, and then `get` raises `NotFound`."""
        return await self._calls.ask("DELETE", _path(name), Tenant)


def _path(name: str) -> str:
    return "/v1/tenants/" + path_segment(name)
