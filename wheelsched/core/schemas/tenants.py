"""Request and response models for tokens and tenants."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from wheelsched.core import limits
from wheelsched.core.schemas.base import Instant, Name, RequestModel, ResponseModel
from wheelsched.core.schemas.enums import ScopeName

_QUEUES: Final = {"pattern": r"^([A-Za-z0-9][A-Za-z0-9._-]*)?\*?$", "minLength": 1, "maxLength": limits.NAME_LENGTH_MAX}

ExpiresAt = Annotated[
    str,
    Meta(
        description="A future RFC 3339 timestamp with an offset or Z. By default the token never expires.",
        extra_json_schema={"format": "date-time"},
    ),
]


class TokenCreate(RequestModel, kw_only=True):
    """A new API token. `tenant` defaults to the request's tenant. Set it to null to create a cluster token, which belongs to no tenant.
    Only a caller with a cluster token may do that.
    """

    name: Name
    scopes: Annotated[list[ScopeName], Meta(min_length=1, max_length=5, extra_json_schema={"uniqueItems": True})]
    queues: (
        Annotated[
            list[Annotated[str, Meta(extra_json_schema=_QUEUES)]],
            Meta(
                min_length=1,
                max_length=limits.TOKEN_QUEUES_MAX,
                description="Restricts the token to these queues. Each name may end in `*`.",
            ),
        ]
        | UnsetType
        | None
    ) = UNSET
    expires_at: ExpiresAt | UnsetType | None = UNSET
    tenant: Name | UnsetType | None = UNSET


class TokenRotate(RequestModel, kw_only=True):
    """Options for replacing a token with a new one. Without `expires_at`, the new token gets the same lifetime as the old one."""

    overlap_s: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=limits.OVERLAP_S_MAX,
                description="How long the old token stays valid, in seconds.",
                extra_json_schema={"default": limits.OVERLAP_S_DEFAULT},
            ),
        ]
        | UnsetType
    ) = UNSET
    expires_at: ExpiresAt | UnsetType | None = UNSET


class TokenInfo(ResponseModel, kw_only=True):
    """A token without its secret. `tenant` is null for a cluster token. `last_used_at` is rounded to the hour and updated within a
    minute."""

    token_id: str
    name: Name
    tenant: Name | None
    scopes: list[ScopeName]
    queues: list[str] | None
    created_at: Instant
    expires_at: Instant | None
    last_used_at: Instant | None


class TokenMade(TokenInfo, kw_only=True):
    """A newly created token. The secret, `token`, is shown only in this response."""

    token: str


class TokenPage(ResponseModel, kw_only=True):
    tokens: list[TokenInfo]
    next_cursor: str | None


class Login(RequestModel, kw_only=True):
    token: str


class SessionInfo(ResponseModel, kw_only=True):
    """The caller's identity. `tenant` is null for a cluster token, and `expires_at` is the token's expiry."""

    auth: Literal["none", "token"]
    tenant: Name | None
    name: str | None
    scopes: list[ScopeName]
    queues: list[str] | None
    expires_at: Instant | None


class AuditActor(ResponseModel, kw_only=True):
    """Who made a change. `token_id` is null for a token from the admin token file."""

    token_id: str | None
    name: str


class AuditEntry(ResponseModel, kw_only=True):
    """One audited change. `tenant` is null for a change to the cluster, and `actor` is null if authentication was off. `object` is the name
    or id of what changed. `detail` is the request body without payloads, text bodies and headers, truncated to 2 KiB."""

    at: Instant
    tenant: Name | None
    actor: AuditActor | None
    action: str
    object: str
    detail: str


class AuditPage(ResponseModel, kw_only=True):
    entries: list[AuditEntry]
    next_cursor: str | None


def _limit(what: str, *, ge: int = 0, le: int = 1 << 53) -> Meta:
    return Meta(ge=ge, le=le, description=f"{what}, across the whole cluster. Null means no limit.")


class TenantPut(RequestModel, kw_only=True):
    """A tenant's settings. Omitted settings return to their defaults."""

    weight: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=1_000,
                description="The tenant's share of request processing and callback slots under contention.",
                extra_json_schema={"default": 1},
            ),
        ]
        | UnsetType
    ) = UNSET
    max_concurrency: Annotated[int, _limit("Maximum running jobs, including callbacks", le=1_000_000)] | UnsetType | None = UNSET
    creates_per_s: Annotated[int, _limit("Maximum jobs created per second", le=1_000_000)] | UnsetType | None = UNSET
    max_pending: Annotated[int, _limit("Number of unfinished jobs at which creates are rejected")] | UnsetType | None = UNSET
    max_stored_bytes: Annotated[int, _limit("Bytes of stored job data at which creates are rejected")] | UnsetType | None = UNSET
    # Each Raft group enforces its own share of this limit. Below the minimum, random variation makes the shares too uneven.
    max_due_per_minute: Annotated[int, _limit("Maximum jobs due in one UTC minute", ge=20_000)] | UnsetType | None = UNSET
    reject_credentials: (
        Annotated[
            bool, Meta(description="Reject payloads, labels and headers with an obvious credential.", extra_json_schema={"default": False})
        ]
        | UnsetType
    ) = UNSET


class TenantSettings(ResponseModel, kw_only=True):
    weight: int
    max_concurrency: int | None
    creates_per_s: int | None
    max_pending: int | None
    max_stored_bytes: int | None
    max_due_per_minute: int | None
    reject_credentials: bool


class TenantUsage(ResponseModel, kw_only=True):
    """A tenant's current usage. `pending` counts unfinished jobs, including running ones and each schedule's next occurrence.
    `stored_bytes` counts job definitions, payloads, results and errors until their retention ends."""

    running: int
    creates_per_s: int
    pending: int
    stored_bytes: int


class TenantInfo(ResponseModel, kw_only=True):
    """A tenant. `usage` is omitted while a group has no leader. `deleting` is true while its data is being deleted."""

    name: Name
    settings: TenantSettings
    usage: TenantUsage | UnsetType = UNSET
    deleting: bool


class TenantPage(ResponseModel, kw_only=True):
    tenants: list[TenantInfo]
    next_cursor: str | None
