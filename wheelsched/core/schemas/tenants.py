"""Request and response models for tokens and tenants."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from wheelsched.core import limits
from wheelsched.core.schemas.base import Instant, Name, RequestModel, ResponseModel
from wheelsched.core.schemas.declarations import setting
from wheelsched.core.schemas.diagnostics import TenantActivity
from wheelsched.core.schemas.enums import ScopeName, TroubleCode

_QUEUES: Final = {"pattern": r"^([A-Za-z0-9][A-Za-z0-9._-]*)?\*?$", "minLength": 1, "maxLength": limits.NAME_LENGTH_MAX}

ExpiresAt = Annotated[
    str,
    Meta(
        description="A future RFC 3339 timestamp with an offset or Z, or null for a token that never expires.",
        extra_json_schema={"format": "date-time"},
    ),
]


class TokenCreate(RequestModel, kw_only=True):
    """A new API token. `tenant` defaults to the request's tenant. Set it to null to create a cluster token, which belongs to no tenant.
    Only a caller with a cluster token may do that. Without `expires_at`, the token never expires.
    """

    name: Annotated[Name, Meta(description="A label for people.")]
    scopes: Annotated[
        list[ScopeName],
        Meta(min_length=1, max_length=6, extra_json_schema={"uniqueItems": True}, description="Only a cluster token can have `monitor`."),
    ]
    queues: (
        Annotated[
            list[Annotated[str, Meta(extra_json_schema=_QUEUES)]],
            Meta(
                min_length=1,
                max_length=limits.TOKEN_QUEUES_MAX,
                description="Restricts the token to these queues. Each name may end in `*`. Cannot be combined with `admin`.",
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
    user: Annotated[str, Meta(description="The person that the `Wheelsched-User` header names.")] | UnsetType = UNSET
    lifetime_s: Annotated[int, Meta(description="How long the token was issued for. It is absent if unlimited.")] | UnsetType = UNSET
    trouble: (
        Annotated[
            list[TroubleCode],
            Meta(description="In a GET, what keeps any tenant's jobs from starting: `held` or `no-leader`. It is absent if nothing does."),
        ]
        | UnsetType
    ) = UNSET


class AuditActor(ResponseModel, kw_only=True):
    """Who made a change. `token_id` is null for a token from the admin token file."""

    token_id: str | None
    name: str


class AuditEntry(ResponseModel, kw_only=True):
    """One audited change. `tenant` is null for a change to the cluster, and `actor` is null if authentication was off. `action` is the
    endpoint's `operationId`, and `object` is the name or id of what changed. `detail` is the request body without payloads, text bodies and
    headers, truncated to 2 KiB unless it has `callback_rewrites`. A search text and the query of a URL read `hidden`, and a long segment
    of its path reads `…hidden…`.
    """

    at: Instant
    tenant: Name | None
    actor: AuditActor | None
    action: str
    object: str
    detail: str


class AuditPage(ResponseModel, kw_only=True):
    entries: list[AuditEntry]
    next_cursor: str | None


class TenantPut(RequestModel, kw_only=True):
    """A tenant's settings. Omitted settings return to their defaults. Limits apply across the cluster, and `null` means no limit."""

    # fmt: off
    weight: Annotated[int, setting(
        "The tenant's share of request processing and callback slots when tenants compete for them.",
        title="Weight", ge=1, le=1_000, default=1, default_in_schema=True,
    )] | UnsetType = UNSET
    max_concurrency: Annotated[int, setting(
        "How many of the tenant's jobs may run at once, including callbacks.",
        title="Running at once", ge=0, le=1_000_000,
        details="It is never exceeded, even after a failover. Further jobs wait, and the queues take turns.",
    )] | UnsetType | None = UNSET
    creates_per_s: Annotated[int, setting(
        "How many jobs the tenant may create per second.",
        title="Creates per second", ge=0, le=1_000_000,
        details="Manual runs and backfills count, and a flow counts as one job plus its tasks. A burst of one second's worth is allowed.",
    )] | UnsetType | None = UNSET
    max_pending: Annotated[int, setting(
        "How many unfinished jobs the tenant may have before creates are rejected.",
        title="Unfinished jobs", ge=0, le=limits.SETTING_MAX,
        details="Each schedule's next occurrence counts. The count is at most 1 s old.",
    )] | UnsetType | None = UNSET
    max_stored_bytes: Annotated[int, setting(
        "How many bytes the tenant's jobs may occupy, including finished ones, before creates are rejected.",
        title="Stored bytes", ge=0, le=limits.SETTING_MAX,
        details="Definitions, payloads, results and final errors count, and so do the blobs of a cluster without `blobs.url`. "
        "The errors of attempts that were retried do not. "
        "The count is at most 1 s old. New schedules, and a "
        "`PATCH` that enlarges a payload, are also rejected.",
    )] | UnsetType | None = UNSET
    # Each Raft group enforces its own share of this limit. Below the minimum, random variation makes the shares too uneven.
    max_due_per_minute: Annotated[int, setting(
        "How many jobs the tenant may create for any one UTC minute.",
        title="Due in one minute", ge=20_000, le=limits.SETTING_MAX,
        details="It counts the jobs that are created, or moved by `PATCH`, into a minute of `fire_at` while the limit is set. Manual runs "
        "of a schedule count; its occurrences and backfills do not. Cancelling or moving a job does not free its share. Each group "
        "enforces its share plus 10%, so rejections begin above 90% of the limit, and nothing is accepted above 111%. All runs of one "
        "schedule are in one group, so they can use only that group's share.",
    )] | UnsetType | None = UNSET
    reject_credentials: Annotated[bool, setting(
        "Reject payloads, labels, headers, checkpoints and broadcasts with an obvious credential.",
        title="Reject credentials", default_in_schema=True,
        details="The response is 400 `credential-in-payload`. See [Security](../operate/security.md#keep-credentials-out-of-jobs).",
    )] | UnsetType = UNSET
    # fmt: on


class TenantPatch(TenantPut, kw_only=True):
    """Changes to a tenant's settings. Omitted settings are kept, and `null` restores a default."""


class TenantSettings(ResponseModel, kw_only=True):
    # BEGIN GENERATED settings: `make generate` writes this from `TenantPut`.
    weight: int
    max_concurrency: int | None
    creates_per_s: int | None
    max_pending: int | None
    max_stored_bytes: int | None
    max_due_per_minute: int | None
    reject_credentials: bool
    # END GENERATED


class TenantUsage(ResponseModel, kw_only=True):
    """A tenant's current usage. `pending` counts unfinished jobs, including running ones and each schedule's next occurrence.
    `stored_bytes` counts job definitions, payloads, checkpoints, logs, results and errors until their retention ends."""

    running: int
    creates_per_s: int
    pending: int
    stored_bytes: int


class TenantInfo(ResponseModel, kw_only=True):
    """A tenant. `usage` is omitted while a group has no leader. `deleting` is true while its data is being deleted."""

    name: Name
    settings: TenantSettings
    usage: TenantUsage | UnsetType = UNSET
    activity: Annotated[TenantActivity, Meta(description="Only in a listing by `trouble` or `load`.")] | UnsetType = UNSET
    deleting: bool


class TenantPage(ResponseModel, kw_only=True):
    tenants: list[TenantInfo]
    next_cursor: str | None
