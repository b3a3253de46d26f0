"""The handler that lists the audit log, and the code that describes a request for that log."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from wheelsched.api.codec import cursors
from wheelsched.api.codec.query_params import bound_of
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import shown
from wheelsched.core.schemas.tenants import AuditActor, AuditEntry, AuditPage
from wheelsched.core.target_secrets import MASK, masked_target_url
from wheelsched.model.audit import AuditAuthor, AuditRow
from wheelsched.node import Node
from wheelsched.services.tenants.audit import AuditFilter

_DETAIL_BYTES_MAX: Final = 2_048
# A larger body is recorded only by its length, to avoid parsing it twice.
_BODY_BYTES_MAX: Final = 64 * 1_024
_HIDDEN: Final = frozenset({"payload", "headers", "body"})
_URL_FIELDS: Final = ("url", "target")  # `targets:reset` accepts a whole URL
_FILTER_LENGTH_MAX: Final = 255
# More than the clock skew between nodes, and less than the time until a deleted tenant's name can be reused.
_SKEW_MS: Final = 2_000


def author_of(node: Node, request: Request, action: str) -> AuditAuthor:
    """Return the audit details of a request: who made it, when, its action and its body without secrets."""
    caller = request.caller
    # The high bits order this node's requests within a millisecond. The random low bits tell them apart from those of other nodes, and
    # must not collide: the state machine skips a command whose author it has seen before (`engine/resends.py`).
    number = request.shared.orders.take() % 2**31 << 32 | node.rng.getrandbits(32)
    return AuditAuthor(caller.name, caller.token_id, action, _detail(request.body), node.clock.wall_ms(), number)


def _detail(body: bytes) -> str:
    """Return a request body for the audit log, truncated and without fields that may be secret. Return an empty string for invalid JSON."""
    if len(body) > _BODY_BYTES_MAX:
        return f"{len(body)} bytes"
    if not body or body == b"{}":
        return ""
    try:
        text = msgspec.json.encode(_audited(msgspec.json.decode(body)))
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        return ""
    return text[:_DETAIL_BYTES_MAX].decode(errors="ignore")


def _audited(body: Any) -> Any:
    """Return a body without secrets. A search text is masked instead of removed, or the entry would show a wider filter than was used."""
    kept = _without_secrets(body)
    if isinstance(body, dict):
        if "error_contains" in body:
            kept["error_contains"] = MASK
        if isinstance(body.get("filter"), dict):
            kept["filter"] |= {name: MASK for name in ("payload", "error") if name in body["filter"]}
    return kept


def _without_secrets(value: Any, field: str = "") -> Any:
    if isinstance(value, dict):
        return {name: _without_secrets(item, name) for name, item in value.items() if name not in _HIDDEN}
    if isinstance(value, str) and field in _URL_FIELDS:
        return masked_target_url(value)
    return [_without_secrets(item) for item in value] if isinstance(value, list) else value


async def list_entries(node: Node, request: Request) -> Response:
    query = request.query
    wanted = AuditFilter(
        request.tenant or None,
        _filter_value(query, "actor"),
        _filter_value(query, "action"),
        max(bound_of(query, "from", 0), _own_since_ms(node, request)),
        bound_of(query, "to", 1 << 62),
    )
    limit = cursors.limit_of(query)
    codec = cursors.CursorCodec(node.settings.cluster.name, "audit", repr(wanted))
    rows, after = await node.audit.page(wanted, after=cursors.position_of(query, codec) or b"", limit=limit)
    return ok(AuditPage(entries=[_entry(row) for row in rows], next_cursor=codec.cursor(after)))


def _own_since_ms(node: Node, request: Request) -> int:
    """Return the earliest time whose audit entries the caller may see.

    The log outlives a deleted tenant, and a new tenant of the same name must not see the old entries. A cluster token sees them all.
    """
    row = node.access.settings_of(request.caller.tenant)
    return 0 if row is None else max(row.created_at_ms - _SKEW_MS, 0)


def _filter_value(query: dict[str, list[str]], name: str) -> str:
    text = query.get(name, [""])[0]
    if name in query and not 0 < len(text) <= _FILTER_LENGTH_MAX:
        raise invalid(f"?{name}", f"{name} {shown(text)} has {len(text)} characters; 1 to {_FILTER_LENGTH_MAX} are allowed")
    return text


def _entry(row: AuditRow) -> AuditEntry:
    author = row.author
    return AuditEntry(
        at=format_instant(author.at_ms),
        tenant=row.tenant or None,
        actor=AuditActor(token_id=author.token_id or None, name=author.name) if author.name else None,
        action=author.action,
        object=row.thing,
        detail=author.detail,
    )
