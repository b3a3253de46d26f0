"""Decides whether a receiver may still be working on an earlier request of a callback.

A receiver that supports `Idempotency-Key` rejects a repeat with 409 until the first request has ended. Such a 409 has to be retried.
"""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus

import msgspec

from wheelsched.model.rows import AttemptRow
from wheelsched.model.states import Outcome


class _CallbackError(msgspec.Struct):
    type: str = ""
    http_status: int = 0


def has_lost_response(history: Iterable[AttemptRow]) -> bool:
    """Return whether any attempt in a callback's history ended without a complete response from its receiver."""
    return any(map(_lacks_response, history))


def _lacks_response(row: AttemptRow) -> bool:
    if row.outcome != Outcome.RETRYABLE_FAILURE:
        return row.outcome in (Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT, Outcome.CANCELLED)
    try:
        error = msgspec.json.decode(row.error, type=_CallbackError)
    except msgspec.DecodeError:  # The executor could report only the outcome.
        return True
    # With a 504, a proxy says that it has got no response.
    return error.type != "http-status" or error.http_status == HTTPStatus.GATEWAY_TIMEOUT
