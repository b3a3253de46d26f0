"""Hides credentials that a receiver or proxy has echoed, because responses are stored and shown to readers."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.executor.outcomes import KEPT_BYTES_MAX, CallbackHttpResponse, CallbackTransportFailure

# A secret whose end has been cut off is recognised by this many bytes.
_PREFIX_BYTES: Final = 16


def mask_secrets(result: CallbackHttpResponse | CallbackTransportFailure, *secrets: str) -> CallbackHttpResponse | CallbackTransportFailure:
    """Replace each literal occurrence of the secrets with asterisks. Empty secrets are ignored."""
    for secret in map(str.encode, filter(None, secrets)):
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


def _mask_text(text: str, secret: bytes) -> str:
    return _mask(text.encode(), secret, may_be_cut=True).decode()


def _mask(data: bytes, secret: bytes, *, may_be_cut: bool) -> bytes:
    data = data.replace(secret, b"*" * len(secret))
    # The rest is masked whether it matches or not. Otherwise someone who can have text echoed could guess the secret byte by byte.
    if may_be_cut and (start := data.find(secret[:_PREFIX_BYTES])) >= 0:
        return data[:start].ljust(len(data), b"*")
    return data
