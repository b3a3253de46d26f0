"""Hides credentials that a receiver or proxy has echoed, because responses are stored and shown to readers."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

from msgspec.structs import replace

from wheelsched.executor.outcomes import KEPT_BYTES_MAX, CallbackHttpResponse, CallbackTransportFailure

# A secret whose end has been cut off is recognised by this many bytes.
_PREFIX_BYTES: Final = 16
# A shorter value would also match ordinary words and numbers.
_SECRET_LENGTH_MIN: Final = 8


def secrets_to_mask(headers: Iterable[tuple[str, str]], result: CallbackHttpResponse | CallbackTransportFailure) -> list[str]:
    """Return what to mask in `result`, given the names and values of the request's secret headers.

    A secret file may also hold an identifier, such as an account's, which programs read from the job's result. So a successful response
    is left unchanged.
    """
    if isinstance(result, CallbackHttpResponse) and result.status < 300:
        return []
    # A receiver may repeat an authorization without its scheme.
    secrets = [value.strip().split(" ", 1)[-1] if name.lower().endswith("authorization") else value.strip() for name, value in headers]
    return [secret for secret in secrets if len(secret) >= _SECRET_LENGTH_MIN]


def mask_secrets(result: CallbackHttpResponse | CallbackTransportFailure, *secrets: str) -> CallbackHttpResponse | CallbackTransportFailure:
    """Replace the secrets with asterisks, also where JSON or a URL has escaped them in a common way. Empty secrets are ignored."""
    for secret in [form.encode() for text in secrets if text for form in _forms_of(text)]:
        if isinstance(result, CallbackTransportFailure):
            result = replace(result, message=_mask_text(result.text, secret))
        else:
            result = replace(
                result,
                body=_mask(result.body, secret, may_be_cut=len(result.body) > KEPT_BYTES_MAX),
                content_type=result.content_type and _mask_text(result.content_type, secret),
                location=result.location and _mask_text(result.location, secret),
            )
    return result


def _forms_of(secret: str) -> dict[str, None]:
    """Return a secret as it is, as the JSON encoders of PHP, .NET and Gson write it, and as part of a URL."""
    in_json = json.dumps(secret)[1:-1]
    escaped = [in_json.replace(*pair) for pair in (("/", r"\/"), ("+", r"\u002B"), ("=", r"\u003d"))]
    return dict.fromkeys([secret, in_json, *escaped, quote(secret, safe=""), quote(secret)])


def _mask_text(text: str, secret: bytes) -> str:
    return _mask(text.encode(), secret, may_be_cut=True).decode()


def _mask(data: bytes, secret: bytes, *, may_be_cut: bool) -> bytes:
    data = data.replace(secret, b"*" * len(secret))
    # The rest is masked whether it matches or not. Otherwise someone who can have text echoed could guess the secret byte by byte.
    if may_be_cut and (start := data.find(secret[:_PREFIX_BYTES])) >= 0:
        return data[:start].ljust(len(data), b"*")
    return data
