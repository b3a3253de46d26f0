"""Parses the query parameters that several listings share: names, choices and times. Pagination is in `cursors.py`."""

from __future__ import annotations

from wheelsched.api.context.request import Request
from wheelsched.core import instants
from wheelsched.core.errors import Forbidden
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name
from wheelsched.core.schemas.problem import invalid


def name_in(request: Request, parameter: str) -> str:
    """Return the validated name or name prefix in a query parameter, or an empty string if the parameter is absent."""
    if parameter not in request.query:
        return ""
    (name,) = request.query[parameter]
    check_name(name, f"?{parameter}", parameter)
    return name


def choice_in(request: Request, parameter: str, *choices: str) -> str:
    """Return the value of a query parameter that must be one of `choices`. The first choice is the default."""
    (text,) = request.query.get(parameter, choices[:1])
    if text not in choices:
        raise invalid(f"?{parameter}", f"unknown {parameter} {strict_json.shown(text)}; expected {' or '.join(choices)}")
    return text


def wants_all_tenants(request: Request) -> bool:
    """Return whether the request has `all_tenants=true`. Raise `Forbidden` if its token may not see every tenant's queues."""
    if choice_in(request, "all_tenants", "false", "true") == "false":
        return False
    if request.caller.tenant or request.caller.queues is not None:
        raise Forbidden("all_tenants needs a cluster token that is not restricted to queues; omit it to see your own tenant")
    return True


def bound_of(query: dict[str, list[str]], name: str, default: int) -> int:
    """Return an RFC 3339 query parameter as Unix milliseconds, or `default` if it is absent."""
    if name not in query:
        return default
    text = query[name][0]
    try:
        return instants.parse_instant(text)
    except ValueError as error:
        hint = " (encode + as %2B in a query string)" if " " in text else ""
        raise invalid(f"?{name}", f"{name} {strict_json.shown(text)} {error}{hint}") from None
