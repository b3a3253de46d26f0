"""Responds with 503 to a request that needs a newer data format than the cluster uses, as during a rolling upgrade.

The formats come from `since` on routes and on request fields (`core/schemas/declarations.py`), except for the nested fields of a
retry policy and for long timeouts.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec

from wheelsched.api.codec.job_spec import LONG_TIMEOUTS_SINCE, require_timeout
from wheelsched.api.context.request import Request
from wheelsched.api.routes import Route
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.retry_policies import CURVE_FEATURE, CURVE_FIELDS, CURVES_SINCE
from wheelsched.core.schemas import strict_json
from wheelsched.node import Node


class _OptionPlaces(msgspec.Struct):
    """The places where a forwarded request can have a retry policy or a timeout. A new job is checked when it is parsed."""

    retry: dict[str, Any] | None = None
    timeout_s: Any = None
    target: _OptionPlaces | None = None
    job_template: _OptionPlaces | None = None
    tasks: dict[str, _OptionPlaces | None] | None = None

    def require(self, node: Node) -> None:
        if self.retry and any(self.retry.get(name) is not None for name in CURVE_FIELDS):
            node.upgrade.require(CURVES_SINCE, CURVE_FEATURE)
        require_timeout(node, self.timeout_s)
        for place in (self.target, self.job_template, *(self.tasks or {}).values()):
            if place is not None:
                place.require(node)


def require_formats(node: Node, route: Route, request: Request) -> None:
    """Raise `Unavailable` if the route, or a field that the request uses, needs a later format than the cluster has.

    The node that receives a request calls this before it forwards the request, and the leader calls it again, because either may be the
    only one that knows the feature.
    """
    node.upgrade.require(route.since, f"{route.method} {route.path}")
    if node.upgrade.format < max(CURVES_SINCE, LONG_TIMEOUTS_SINCE) and route.body is not None:
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):  # the handler reports it
            msgspec.json.decode(request.body, type=_OptionPlaces).require(node)
    if route.body is None or not (pending := [field for field in route.gated_fields if field.since > node.upgrade.format]):
        return
    with suppress(InvalidRequest):  # the handler reports it
        model: Any = strict_json.decode(route.body, request.body)
        for field in pending:
            if field.is_used(model):
                node.upgrade.require(field.since, field.name)
