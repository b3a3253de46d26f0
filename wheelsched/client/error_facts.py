"""What an error says about its cause. Only this module may look at a message, as a fallback for a node that sent no field.

Nodes before 0.6.0 send none of these fields. tests/public/test_error_phrases.py keeps the phrases that released SDKs look for.
"""

from __future__ import annotations

import re
from typing import Final

from wheelsched.core.errors import IdempotencyKeyReused, InvalidRequest, WheelschedError

_JOB_ID: Final = re.compile(r"job_[0-9a-f]{32}")


def needs_newer_format(error: WheelschedError) -> bool:
    """Return whether the cluster's data format is too old for the request."""
    return error.required_format is not None or "needs data format" in error.detail


def requires_tls(error: WheelschedError) -> bool:
    """Return whether the request reached a TLS port as plain HTTP."""
    return error.requires_tls or "requires TLS" in error.detail


def existing_job_id(error: IdempotencyKeyReused) -> str | None:
    """Return the id of the job that the key has created, or None if it has created none."""
    named = _JOB_ID.match(error.job_id or error.detail)
    return None if named is None else named[0]


def rejects_field(result: object, name: str) -> bool:
    """Return whether `result` is an error about the request's field `name`."""
    if not isinstance(result, InvalidRequest):
        return False
    return any(fault.get("pointer", "").endswith(f"/{name}") for fault in result.errors) or name in result.detail


def rejects_placed_key(result: object) -> bool:
    """Return whether `result` is the error with which releases from before placed keys reject one, because of its space."""
    return isinstance(result, InvalidRequest) and result.detail.lower().startswith("idempotency") and "(U+0020)" in result.detail
