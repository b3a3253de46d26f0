"""Writes the API reference's tables of error codes and scopes, from the error classes and the route table."""

from __future__ import annotations

from collections import defaultdict

from codegen.http_reference import CLUSTER_LEVELS, required_token
from codegen.regions import GeneratedFiles, markdown_file, markdown_table
from wheelsched.api.routes import ROUTES
from wheelsched.core.errors import BY_CODE


def files() -> GeneratedFiles:
    yield markdown_file("docs/reference/http.md", {"errors": _error_table(), "scopes": _scope_table()})


def _error_table() -> str:
    codes = defaultdict(list)
    for code, error in BY_CODE.items():
        codes[error.status].append(f"`{code}`")
    return markdown_table(["status", "codes"], [[str(status), ", ".join(codes[status])] for status in sorted(codes)])


def _scope_table() -> str:
    endpoints = defaultdict(list)
    for route in sorted(ROUTES, key=lambda route: (route.level in CLUSTER_LEVELS, route.scope is not None, route.scope or 0)):
        endpoints[required_token(route)].append(f"`{route.method} {route.path}`")
    return markdown_table(["scope", "endpoints"], [[token, ", ".join(names)] for token, names in endpoints.items()])
