"""Handlers for HTTP callbacks: the circuit breaker of each target, and the secrets that receivers use to verify signatures."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from wheelsched.api.codec import cursors, redaction
from wheelsched.api.codec.query_params import choice_in
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core import limits
from wheelsched.core.errors import NotFound
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import ms_of
from wheelsched.core.schemas.callbacks import (
    FailingUrl,
    SigningRotated,
    SigningRotation,
    SigningSecret,
    SigningSecrets,
    TargetInfo,
    TargetPage,
    TargetReset,
    host_of,
    origin_of,
)
from wheelsched.core.schemas.enums import TargetStateName
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.target_secrets import masked_target_url
from wheelsched.model.signing import host_secret
from wheelsched.node import Node
from wheelsched.scheduler.callbacks.circuit_breaker import BreakerState
from wheelsched.services.callbacks.target_health import CallbackTargetHealth

STATE_NAMES: Final[dict[int, TargetStateName]] = {
    int(BreakerState.CLOSED): "closed",
    int(BreakerState.PROBING): "probing",
    int(BreakerState.OPEN): "open",
    int(BreakerState.FAILING): "failing",
}


async def list_targets(node: Node, request: Request) -> Response:
    limit = cursors.limit_of(request.query)
    state = request.query.get("state", [""])[0]
    if "state" in request.query and state not in STATE_NAMES.values():
        raise invalid("?state", f"unknown state {strict_json.shown(state)}; expected one of {', '.join(STATE_NAMES.values())}")
    only_failing = choice_in(request, "failing", "false", "true") == "true"
    codec = cursors.CursorCodec(node.settings.cluster.name, f"targets {state}", request.tenant)
    position = cursors.position_of(request.query, codec)
    after = position.decode() if position else ""
    found = [view for view in await node.targets.all(request.tenant) if view.target > after and state in ("", STATE_NAMES[view.state])]
    if only_failing:
        found = [view for view in found if view.is_failing]
    page = found[:limit]
    next_cursor = codec.cursor(page[-1].target.encode()) if len(found) > limit else None
    return ok(TargetPage(targets=[_target(request, view) for view in page], next_cursor=next_cursor))


def _target(request: Request, view: CallbackTargetHealth) -> TargetInfo:
    sees_urls = redaction.sees_all(request) and redaction.may_read(request)
    failing_urls = [
        FailingUrl(url=url if sees_urls else masked_target_url(url), failures=failures, last_failed_at=format_instant(at_ms))
        for url, failures, at_ms in view.failing_urls
    ]
    return TargetInfo(
        target=view.target,
        state=STATE_NAMES[view.state],
        in_flight=view.in_flight,
        waiting=view.waiting,
        failures=view.failures,
        last_error=view.last_error or None,
        last_error_at=format_instant(view.last_error_at_ms) if view.last_error_at_ms >= 0 else UNSET,
        next_probe_at=format_instant(view.next_probe_at_ms) if view.next_probe_at_ms >= 0 else None,
        unreachable_from=list(view.unreachable_from) or UNSET,
        failing_urls=failing_urls or UNSET,
    )


async def reset(node: Node, request: Request) -> Response:
    model = strict_json.decode(TargetReset, request.body)
    try:
        target = origin_of(model.target).name
    except ValueError as error:
        raise invalid("/target", f"target {strict_json.shown(model.target)} {error}") from None
    view = await node.targets.reset(request.tenant, target)
    if view is None:
        raise NotFound(f"target {target} not found; it has no recent callbacks and no waiting jobs")
    await node.audit.note(request.author, request.tenant, target)
    return ok(_target(request, view))


async def signing_secrets(node: Node, request: Request) -> Response:
    if "host" not in request.query:
        raise invalid("?host", "host is required, because each host has its own secret; for example ?host=api.example.com")
    text = request.query["host"][0]
    try:
        host = host_of(text)
    except ValueError as error:
        raise invalid("?host", f"host {strict_json.shown(text)} {error}") from None
    keys = await node.signing.live(request.tenant)
    return ok(
        SigningSecrets(
            secrets=[
                SigningSecret(
                    secret=host_secret(key.key, host),
                    created_at=format_instant(key.created_at_ms),
                    expires_at=format_instant(key.expires_at_ms) if key.expires_at_ms else None,
                )
                for key in keys
            ]
        )
    )


async def rotate(node: Node, request: Request) -> Response:
    model = strict_json.decode(SigningRotation, request.body)
    overlap_ms = ms_of(model.overlap_s, limits.OVERLAP_S_DEFAULT * 1_000)
    created_at_ms = await node.signing.rotate(request.tenant, overlap_ms=overlap_ms, author=request.author)
    await node.tenants.wait_known()
    return ok(SigningRotated(created_at=format_instant(created_at_ms), expires_at=None))
