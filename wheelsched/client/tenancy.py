"""`client.tokens`, `client.tenants` and `client.audit`."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Literal, TypedDict, Unpack

import msgspec
from msgspec import UNSET, UnsetType

from wheelsched.client.calls import Calls, given, paging
from wheelsched.client.durations import Seconds
from wheelsched.client.encoding import encode_object, format_instant, path_segment
from wheelsched.client.transport import Repeat
from wheelsched.client.types import AuditEntry, MadeToken, Page, Tenant, Token
from wheelsched.core.errors import NotFound
from wheelsched.core.schemas.enums import ScopeName


class TenantChanges(TypedDict, total=False):
    # BEGIN GENERATED settings: `make generate` writes this from `TenantPut`.
    """Changes to a tenant's settings. None removes a limit.

    Attributes:
        weight: The tenant's share of request processing and callback slots when tenants compete for them. The default is 1.
        max_concurrency: How many of the tenant's jobs may run at once, including callbacks.
        creates_per_s: How many jobs the tenant may create per second.
        max_pending: How many unfinished jobs the tenant may have before creates are rejected.
        max_stored_bytes: How many bytes the tenant's jobs may occupy, including finished ones, before creates are rejected.
        max_due_per_minute: How many jobs the tenant may create for any one UTC minute.
        reject_credentials: Reject payloads, labels, headers, checkpoints and broadcasts with an obvious credential.
    """

    weight: int | None
    max_concurrency: int | None
    creates_per_s: int | None
    max_pending: int | None
    max_stored_bytes: int | None
    max_due_per_minute: int | None
    reject_credentials: bool | None
    # END GENERATED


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
    """Manage API tokens. Available as `client.tokens`.

    This covers the client's tenant, or all tenants if the client has a cluster token and specifies no tenant.
    """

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
        """Create a token. Store the result's `token` now, because it cannot be retrieved later.

        A request that may have reached the server is not retried. If the response is lost, revoke the unused token.

        Args:
            name: A name for the token, shown in the audit log.
            scopes: Its permissions: any of `read`, `produce`, `work`, `operate`, `admin` and, for a cluster token, `monitor`.
            queues: Restricts the token to these queues.
            expires_at: When the token expires. The default is never.
            tenant: The tenant that the token belongs to. None creates a cluster token.
        """
        body = given(name=name, scopes=list(scopes), queues=None if queues is None else list(queues))
        if expires_at is not None:
            body["expires_at"] = format_instant(expires_at)
        if tenant is not UNSET:
            body["tenant"] = tenant
        return await self._calls.ask("POST", "/v1/tokens", MadeToken, body=encode_object(body), repeat=Repeat.REFUSED)

    async def list(self, *, limit: int | None = None, cursor: str | None = None) -> Page[Token]:
        """Return one page of tokens, without their secrets.

        Args:
            limit: The maximum number of items on the page.
            cursor: The `next_cursor` of the previous page.
        """
        page = await self._calls.ask("GET", "/v1/tokens", _TokenPage, query=paging(limit, cursor))
        return Page(items=page.tokens, next_cursor=page.next_cursor)

    async def rotate(self, token_id: str, *, overlap_s: Seconds | None = None, expires_at: datetime | str | None = None) -> MadeToken:
        """Create a replacement for a token. As with `create`, a request that may have reached the server is not retried.

        Args:
            token_id: The token to replace.
            overlap_s: How long the old token stays valid. The default is one day.
            expires_at: When the new token expires.
        """
        body = given(overlap_s=overlap_s, expires_at=None if expires_at is None else format_instant(expires_at))
        path = f"/v1/tokens/{path_segment(token_id)}:rotate"
        return await self._calls.ask("POST", path, MadeToken, body=encode_object(body), repeat=Repeat.REFUSED)

    async def revoke(self, token_id: str) -> None:
        """Revoke the token `token_id`. Every node rejects it within a second. Raises `NotFound` if there is no such token."""
        await self._calls.transport.call("DELETE", f"/v1/tokens/{path_segment(token_id)}", echo=NotFound)


class Audit:
    """Read the audit log, which records who changed what for 90 days. Available as `client.audit`.

    This covers the client's tenant, or all tenants if the client has a cluster token and specifies no tenant.
    """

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
        """Return one page of audit entries, newest first.

        Args:
            from_: The start of the time range.
            to: The end of the time range.
            actor: Only changes made with the token that has this name or id, or by this person through single sign-on.
            action: Only entries for this action.
            limit: The maximum number of items on the page.
            cursor: The `next_cursor` of the previous page.
        """
        since, until = (None if instant is None else format_instant(instant) for instant in (from_, to))
        query = {"from": since, "to": until, "actor": actor, "action": action}
        asked = [(name, value) for name, value in query.items() if value is not None]
        page = await self._calls.ask("GET", "/v1/audit", _AuditPage, query=[*asked, *paging(limit, cursor)])
        return Page(items=page.entries, next_cursor=page.next_cursor)


class Tenants:
    """Manage tenants and their quotas. Available as `client.tenants`, and requires a cluster token."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    # BEGIN GENERATED put: `make generate` writes this from `TenantPut`.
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
        reject_credentials: bool = False,
    ) -> Tenant:
        """Create a tenant or replace its settings. A limit that you omit is removed.

        Args:
            name: The tenant's name.
            weight: The tenant's share of request processing and callback slots when tenants compete for them. The default is 1.
            max_concurrency: How many of the tenant's jobs may run at once, including callbacks.
            creates_per_s: How many jobs the tenant may create per second.
            max_pending: How many unfinished jobs the tenant may have before creates are rejected.
            max_stored_bytes: How many bytes the tenant's jobs may occupy, including finished ones, before creates are rejected.
            max_due_per_minute: How many jobs the tenant may create for any one UTC minute.
            reject_credentials: Reject payloads, labels, headers, checkpoints and broadcasts with an obvious credential.
        """
        body = given(
            weight=weight,
            max_concurrency=max_concurrency,
            creates_per_s=creates_per_s,
            max_pending=max_pending,
            max_stored_bytes=max_stored_bytes,
            max_due_per_minute=max_due_per_minute,
            reject_credentials=reject_credentials,
        )
        return await self._calls.ask("PUT", _path(name), Tenant, body=encode_object(body))

    # END GENERATED

    async def set(self, name: str, **changes: Unpack[TenantChanges]) -> Tenant:
        """Change some settings of the tenant `name`. Settings that you omit are kept, and None restores a default. Raises `NotFound`."""
        return await self._calls.ask("PATCH", _path(name), Tenant, body=encode_object(changes))

    async def get(self, name: str) -> Tenant:
        """Return the settings and usage of the tenant `name`. Raises `NotFound` if there is no such tenant."""
        return await self._calls.ask("GET", _path(name), Tenant)

    async def list(
        self,
        *,
        search: str | None = None,
        order: Literal["name", "trouble", "load"] | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> Page[Tenant]:
        """Return one page of tenants, ordered by name unless you give an `order`.

        Args:
            search: Only tenants whose names contain this, ignoring case.
            order: `trouble` lists the worst tenants first, and `load` the busiest. Both fill in each tenant's `activity`.
            limit: The maximum number of items on the page.
            cursor: The `next_cursor` of the previous page.
        """
        page = await self._calls.ask(
            "GET", "/v1/tenants", _TenantPage, query=[*given(search=search, order=order).items(), *paging(limit, cursor)]
        )
        return Page(items=page.tenants, next_cursor=page.next_cursor)

    async def delete(self, name: str) -> Tenant:
        """Delete the tenant `name`. It loses access at once, and its data is deleted in the background. After that, `get` raises
        `NotFound`.
        """
        return await self._calls.ask("DELETE", _path(name), Tenant, may_conflict=True)


def _path(name: str) -> str:
    return "/v1/tenants/" + path_segment(name)
