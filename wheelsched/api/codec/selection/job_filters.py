"""Turns a listing's query or a bulk action's `filter` into a `JobFilter`, so that the same conditions select the same jobs in both."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any, Final, get_args

from msgspec import UnsetType

from wheelsched.api.codec import fan_out, job_keys, redaction
from wheelsched.api.codec.query_params import bound_of, choice_in
from wheelsched.api.context.request import Request
from wheelsched.core import instants
from wheelsched.core.limits import SEARCH_TEXT_LENGTH_MAX
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name, given
from wheelsched.core.schemas.diagnostics import BulkFilter
from wheelsched.core.schemas.enums import StatusName
from wheelsched.core.schemas.problem import invalid
from wheelsched.model.states import Status
from wheelsched.services.result_types import JobFilter

_TEXT_PARAMETERS: Final = ("queue", "schedule", "job_key", "parent", "payload", "error", "error_group")
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


def from_query(request: Request, *, descending: bool, is_basic: bool) -> JobFilter:
    """Return the filter of `GET /v1/jobs`."""
    query = request.query
    statuses = []
    for text in query.get("status", ()):
        status = Status.__members__.get(text)
        if status is None or status is Status.DISCARDED:
            raise invalid("?status", f"unknown status {strict_json.shown(text)}; expected one of {', '.join(get_args(StatusName))}")
        statuses.append(status)
    labels = []
    for text in query.get("label", ()):
        key, colon, value = text.partition(":")
        if not colon or not key:
            raise invalid("?label", f"label {strict_json.shown(text)} must have the form name:value")
        labels.append((key, value))
    texts: dict[str, Any] = {name: query[name][0] for name in _TEXT_PARAMETERS if name in query}
    model = BulkFilter(**texts, upcoming_runs=choice_in(request, "upcoming_runs", "true", "false") == "true")
    _search_text(model.error_group, "?", "error_group")
    return replace(
        _shared_conditions(request, model, "?"),
        statuses=frozenset(statuses),
        labels=tuple(labels),
        from_ms=bound_of(query, "from", 0),
        to_ms=bound_of(query, "to", 2**62),
        descending=descending,
        is_basic=is_basic,
    )


def from_body(request: Request, model: BulkFilter, default_statuses: frozenset[Status], *, key_needs_queue: bool) -> JobFilter:
    """Return the filter of a bulk action, apart from `job_keys`, which only a cancellation has."""
    return replace(
        _shared_conditions(request, model, "/filter/", key_needs_queue=key_needs_queue),
        statuses=frozenset(Status[name] for name in given(model.status, ())) or default_statuses,
        labels=tuple(model.labels.items()) if isinstance(model.labels, dict) else (),
        from_ms=_bound(model.from_, "from", 0),
        to_ms=_bound(model.to, "to", 2**62),
        is_basic=True,
        upcoming_runs=given(model.upcoming_runs, isinstance(model.schedule, str)),
    )


def _shared_conditions(request: Request, model: BulkFilter, prefix: str, *, key_needs_queue: bool = True) -> JobFilter:
    """Check the conditions that are written alike in a query and in a body. `prefix` starts the pointer of an error."""
    for field, name in (("queue", model.queue), ("schedule", model.schedule)):
        if isinstance(name, str):
            check_name(name, prefix + field, field)
    queue = given(model.queue, "")
    if key_needs_queue or isinstance(model.job_key, UnsetType):
        job_key = job_keys.checked_filter(model.job_key, queue, f"{prefix}job_key")
    else:
        job_key = job_keys.checked(model.job_key, f"{prefix}job_key")
    return JobFilter(
        request.tenant,
        queue,
        schedule=given(model.schedule, ""),
        error_group=given(model.error_group, ""),
        job_key=job_key,
        parent=fan_out.checked_filter(model.parent, f"{prefix}parent"),
        payload=_search_text(model.payload, prefix, "payload"),
        error=_search_text(model.error, prefix, "error"),
        upcoming_runs=model.upcoming_runs is not False,
        hides_private=not redaction.sees_all(request),
        token_queues=request.caller.queues,
    )


def _search_text(text: str | UnsetType, prefix: str, name: str) -> str:
    """Return a valid search text, or an empty string if there is none. No error quotes the text, because it is often personal data."""
    if isinstance(text, UnsetType):
        return ""
    if not 1 <= len(text) <= SEARCH_TEXT_LENGTH_MAX:
        raise invalid(prefix + name, f"{name} has {len(text)} characters; search for 1 to {SEARCH_TEXT_LENGTH_MAX}, or omit the filter")
    if text.isspace():
        raise invalid(prefix + name, f"{name} has only spaces, which would match almost every job; give some text, or omit the filter")
    if _SURROGATE.search(text):
        raise invalid(prefix + name, f"{name} contains half of a surrogate pair; send valid Unicode text")
    return text


def _bound(text: str | UnsetType, name: str, default: int) -> int:
    try:
        return default if isinstance(text, UnsetType) else instants.parse_instant(text)
    except ValueError as error:
        raise invalid(f"/filter/{name}", f"{name} {strict_json.shown(str(text))} {error}") from None
