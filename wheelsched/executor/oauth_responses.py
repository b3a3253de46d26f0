"""Reads a token server's response (RFC 6749, section 5).

A token server may echo credentials anywhere in its response, so an error repeats only its status and a known error code.
"""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import Final

import msgspec

from wheelsched.executor.oauth_rules import TokenIssued, TokenRefused
from wheelsched.executor.outcomes import CallbackHttpResponse, CallbackTransportFailure, requested_wait_s

TOKEN_REQUEST_S: Final = 10.0
TOKEN_RESPONSE_BYTES_MAX: Final = 64 * 1024
_TOKEN: Final = re.compile(r"[!-~]{1,16384}")
_BEARER_TYPES: Final = ("bearer", "bearertoken")  # the second is Apigee's
_ERROR_FIELDS: Final = ("error", "errorCode", "ErrorCode")  # the standard's, Okta's for an unknown client, and Apigee's
# The codes of section 5.2, those of section 4.1.2.1 that token servers use too, and those of extensions and hosted providers.
_ERROR_CODES: Final = frozenset({
    "invalid_request", "invalid_client", "invalid_grant", "unauthorized_client", "unsupported_grant_type", "invalid_scope",
    "access_denied", "server_error", "temporarily_unavailable",
    "invalid_target", "invalid_dpop_proof", "invalid_resource", "too_many_requests",
})  # fmt: skip


class _TokenResponse(msgspec.Struct):
    access_token: str
    token_type: str | None = None
    expires_in: float | None = None


def read_token(result: CallbackHttpResponse | CallbackTransportFailure, *, asked_at_s: float, wall_s: float) -> TokenIssued | TokenRefused:
    """Return the token in a response, or why there is none. `wall_s` is the Unix time, needed if Retry-After holds a date."""
    if isinstance(result, CallbackTransportFailure):
        return TokenRefused(_describe_failure(result))
    if not 200 <= result.status < 300:
        reason = f"the token server returned {result.status} {_error_code(result.body)}".rstrip()
        return TokenRefused(reason, requested_wait_s(result, now_s=wall_s) or 0)
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        issued = msgspec.json.decode(result.body, type=_TokenResponse, strict=False)  # some servers send `expires_in` as a string
        if (issued.token_type or "bearer").lower() in _BEARER_TYPES and _TOKEN.fullmatch(issued.access_token):
            has_lifetime = issued.expires_in is not None and 0 < issued.expires_in < math.inf
            return TokenIssued(issued.access_token, asked_at_s, issued.expires_in if has_lifetime else None)
    return TokenRefused(f"the token server returned {result.status} without a valid bearer token")


def _describe_failure(failure: CallbackTransportFailure) -> str:
    if failure.trouble == "timeout":
        return f"the token server did not respond within {TOKEN_REQUEST_S:g} s"
    if failure.is_unsent or failure.trouble in ("address-refused", "secret-missing"):
        return failure.text
    return "the token server's response was incomplete or not valid HTTP"


def _error_code(body: bytes) -> str:
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        for code in map(msgspec.json.decode(body, type=dict[str, object]).get, _ERROR_FIELDS):
            if isinstance(code, str) and code in _ERROR_CODES:
                return code
    return ""
