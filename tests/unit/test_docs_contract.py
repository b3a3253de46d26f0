"""The HTTP contract as a page, `docs/reference/http.md`, against the errors and scopes that a node has."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from wheelsched.api.routes import ROUTES
from wheelsched.core.errors import BY_CODE
from wheelsched.model.tenants import scope_name
from wheelsched.services.tenants.auth import RouteAccessLevel

PAGE = (Path(__file__).resolve().parents[2] / "docs/reference/http.md").read_text(encoding="utf-8")


def without_names(path: str) -> str:
    """A path whatever the name in it is called: `/v1/jobs/{}`."""
    return re.sub(r"{[^}]*}", "{}", path)


def calls_on(page: str) -> set[str]:
    return {f"{method} {without_names(path)}" for method, path in re.findall(r"`(GET|POST|PUT|PATCH|DELETE) (/[^`\s?]*)", page)}


def test_the_page_names_every_error() -> None:
    missing = set(BY_CODE) - set(re.findall(r"`([a-z-]+)`", PAGE))
    assert not missing


def test_the_page_says_which_token_each_call_needs() -> None:
    """The table is generated from the routes, so both are compared with a list that is written by hand."""
    listed = tomllib.loads((Path(__file__).parents[1] / "vectors/route_scopes.toml").read_text(encoding="utf-8"))
    intended = {without_names(call): who for who, calls in listed.items() for call in calls}
    table = PAGE.partition("\n| scope | endpoints |\n")[2].partition("\n\n")[0]
    said = {}
    for line in table.splitlines()[1:]:
        _, who, calls, _ = line.split("|")
        said |= dict.fromkeys(calls_on(calls), who.replace("`", "").strip())
    needed = {}
    for route in ROUTES:
        who = "none" if route.scope is None else scope_name(route.scope)
        of_cluster = ", cluster token" if route.level in (RouteAccessLevel.CLUSTER, RouteAccessLevel.NODE) else ""
        needed[f"{route.method} {without_names(route.path)}"] = who + of_cluster
    assert needed == intended
    assert said == intended
