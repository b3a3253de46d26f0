"""Every call by every kind of caller. Made from the routes, so that none can be forgotten."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.harness.callers import ADMIN, SCOPES, Callers, open_callers
from wheelsched.api import token_queue_scope
from wheelsched.api.routes import ROUTES, Route
from wheelsched.model.tenants import scope_name
from wheelsched.services.tenants.auth import RouteAccessLevel

# What each name in a path is filled with: nothing that exists, so that a call that is let in does no harm.
NAMES = {
    "job_id": "job_" + "0" * 32,
    "lease_token": "att_" + "0" * 56,
    "token_id": "tok_" + "0" * 20,
    "queue": "nowhere",
    "schedule": "nowhere",
    "sink": "nowhere",
    "node": "n9",
    "payload_ref": "blob_" + "0" * 32,
    "group": "99",
    "tenant": "nowhere",
}
# Told by the node itself: no call is behind the token's checks with these.
REFUSED = (401, 403)
NO_TOKEN = "the token is missing or invalid; send a valid one as `Authorization: Bearer TOKEN`"


def path_of(route: Route) -> str:
    return re.sub(r"\{(\w+)\}", lambda name: NAMES[name[1]], route.path)


def id_of(route: Route) -> str:
    return f"{route.method} {route.path}"


async def everybody(callers: Callers) -> dict[str, tuple[str | None, bool, frozenset[str]]]:
    """Kinds of callers by name: (token, whether it is a cluster's, scopes); None: whoever has no token that counts."""
    nobody: frozenset[str] = frozenset()
    expired = await callers.token("admin", tenant=None, expires_at="2026-01-04T00:00:00Z")
    revoked = await callers.token("admin", tenant=None)
    (token_id,) = [token["token_id"] for token in (await callers.ok("GET", "/v1/tokens"))["tokens"] if token["expires_at"] is None]
    kinds: dict[str, tuple[str | None, bool, frozenset[str]]] = {
        "no token": (None, False, nobody),
        "no token, as text": ("", False, nobody),
        "unknown": ("wst_" + "A" * 43, False, nobody),
        "expired": (expired, False, nobody),
        "revoked": (revoked, False, nobody),
        "of the file": (ADMIN, True, frozenset({"any", *SCOPES})),
    }
    for scope in SCOPES:
        includes = frozenset(SCOPES if scope == "admin" else (scope,)) | {"any"}
        kinds[f"tenant, {scope}"] = await callers.token(scope), False, includes
        kinds[f"cluster, {scope}"] = await callers.token(scope, tenant=None), True, includes
    kinds["cluster, monitor"] = await callers.token("monitor", tenant=None), True, frozenset({"any", "monitor"})
    await callers.ok("DELETE", f"/v1/tokens/{token_id}")
    await callers.node.advance(s=86_400)
    return kinds


@pytest.mark.slow
async def test_every_call_by_everybody(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Nobody without the right token gets past the checks, and everybody with it does. What a call says to those is not looked at here."""
    cells = refused = 0
    wrong = []
    async with open_callers(tmp_path) as callers:
        refusals = callers.api.shared.rejections.by_code
        for kind, (token, is_cluster, scopes) in (await everybody(callers)).items():
            for route in ROUTES:
                body = None if route.body is None else b"[]"  # no call takes that, and none looks at it before the token
                called = await callers.call(route.method, path_of(route), body, token=token)
                either = {"work"} if route.tag == "broadcasts" or route.path == "/v1/demand" else set()
                either |= {"read", "admin"} if route.level is RouteAccessLevel.NODE else set()
                is_let_in = route.scope is None or (
                    {scope_name(route.scope), *either} & scopes
                    and (is_cluster or route.level in (RouteAccessLevel.TENANT, RouteAccessLevel.EITHER))
                )
                expected = 0 if is_let_in else 403 if scopes else 401
                cells += 1
                refused += expected > 0
                if (called.status if called.status in REFUSED else 0) != expected:
                    wrong.append(f"{id_of(route)} by {kind}: {called}, not {expected or 'let in'}")
                if called.status == 401:
                    assert "WWW-Authenticate: Bearer" in called.headers and called.json["detail"] == NO_TOKEN
        assert sum(refusals.values()) == refused
        cells += await by_one_with_queues(callers, wrong)
    assert not wrong, "\n".join(wrong)
    with capsys.disabled():
        print(f" {cells} cells", end="")
    assert cells == len(ROUTES) * 18


async def by_one_with_queues(callers: Callers, wrong: list[str]) -> int:
    """A token of all scopes that may be had with queues, for the one that paths name: let in wherever something keeps it to that one."""
    token = await callers.token("produce", "work", "read", "operate", queues=["nowhere"])
    for route in ROUTES:
        called = await callers.call(route.method, path_of(route), None if route.body is None else b"[]", token=token)
        is_let_in = route.scope is None or (
            route.check_queue_scope not in (None, token_queue_scope.check_queue_parameter) and scope_name(route.scope) != "admin"
        )
        if called.status != 403 if not is_let_in else called.status in REFUSED:
            wrong.append(f"{id_of(route)} by one with queues: {called}")
    return len(ROUTES)
