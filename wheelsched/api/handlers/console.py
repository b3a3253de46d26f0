"""Handlers for the web console: its static files, and logging in and out.

The session cookie holds the token itself, and no session is stored. So a login works on every node, needs no quorum, and ends when the
token does.
"""

from __future__ import annotations

from typing import Final, cast
from urllib.parse import quote

from msgspec import UNSET

from wheelsched.api import console
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core.errors import NotFound
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.enums import ScopeName, TroubleCode
from wheelsched.core.schemas.tenants import Login, SessionInfo
from wheelsched.model.tenants import DEFAULT, Scope, scope_name
from wheelsched.node import Node
from wheelsched.services.tenants.auth import ANYBODY, SECURE_COOKIE, Principal

_COOKIE_S: Final = 12 * 3_600


async def file(node: Node, request: Request) -> Response:
    _require_console(node)
    if not request.name:
        # The location is relative, so that it works under any path prefix of a proxy.
        return Response(308, b"", b"text/plain", (b"Location: ui/\r\n",))
    asset = console.files().get(request.name)
    if asset is None:
        raise NotFound("the console has no such file")
    headers = (*console.HEADERS, b"ETag: %b\r\n" % asset.etag.encode())
    if asset.etag in request.headers.get("If-None-Match", ""):
        return Response(304, b"", headers=headers, may_be_stored=True)
    return Response(200, asset.body, asset.content_type, headers, may_be_stored=True)


async def get(node: Node, request: Request) -> Response:
    session = _session(request.caller)
    session.trouble = _cluster_trouble(node) or UNSET
    return ok(session)


def _cluster_trouble(node: Node) -> list[TroubleCode]:
    """Return what stops the jobs of every tenant, without asking other nodes. The overview is closed to a token for some queues."""
    trouble: list[TroubleCode] = ["held"] if node.dispatcher.on_hold else []
    if any(node.leaders.leader_of(group) is None for group in range(node.leaders.group_count)):
        trouble.append("no-leader")
    return trouble


async def log_in(node: Node, request: Request) -> Response:
    _require_console(node)
    token = strict_json.decode(Login, request.body).token.strip()
    if node.access.is_open:
        return ok(_session(ANYBODY))
    caller = await node.access.log_in(token)
    return Response(200, strict_json.encode(_session(caller)), headers=_set_cookie(node, token, _COOKIE_S))


async def log_out(node: Node, request: Request) -> Response:
    return Response(204, b"", headers=_set_cookie(node, "", 0))


def _require_console(node: Node) -> None:
    if not node.settings.http.console:
        raise NotFound("the console is disabled on this node (http.console is false)")


def _set_cookie(node: Node, token: str, age_s: int) -> tuple[bytes, ...]:
    name = node.access.cookie_name
    secure = "Secure; " if name == SECURE_COOKIE else ""
    return (f"Set-Cookie: {name}={quote(token)}; HttpOnly; {secure}SameSite=Strict; Path=/; Max-Age={age_s}\r\n".encode(),)


def _session(caller: Principal) -> SessionInfo:
    scopes = [cast(ScopeName, scope_name(scope)) for scope in Scope(caller.scopes)]
    if caller is ANYBODY:
        return SessionInfo(auth="none", tenant=DEFAULT, name=None, scopes=scopes, queues=None, expires_at=None)
    return SessionInfo(
        auth="token",
        tenant=caller.tenant or None,
        name=caller.name,
        user=caller.user or UNSET,
        scopes=["admin"] if "admin" in scopes else scopes,
        queues=None if caller.queues is None else list(caller.queues),
        expires_at=format_instant(caller.expires_at_ms) if caller.expires_at_ms else None,
        lifetime_s=caller.lifetime_ms // 1_000 if caller.lifetime_ms else UNSET,
    )
