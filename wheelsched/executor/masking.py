"""Hides credentials that a receiver or proxy has echoed, because responses are stored and shown to readers."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from wheelsched.core.schemas.callbacks import StoredCallbackTarget
from wheelsched.core.target_secrets import header_secrets, mask_echoes, target_secrets
from wheelsched.executor.outcomes import KEPT_BYTES_MAX, CallbackHttpResponse, CallbackTransportFailure

Result = CallbackHttpResponse | CallbackTransportFailure


def is_success(result: Result) -> bool:
    return isinstance(result, CallbackHttpResponse) and result.status < 300


def secrets_to_mask(secret_headers: Iterable[tuple[str, str]], target: StoredCallbackTarget | None, result: Result) -> list[str]:
    """Return what to mask in `result`, given the names and values of the request's secret headers, and its target.

    These may also hold an identifier, such as an account's, which programs read from the job's result. So a successful response loses
    only an authorization, and the node masks the target's own values when it shows that result (`api/codec/redaction.py`).
    """
    if is_success(result):
        return header_secrets(header for header in secret_headers if header[0].lower().endswith("authorization"))
    return header_secrets(secret_headers) + ([] if target is None else target_secrets(target.url, target.headers, in_success=False))


def mask_secrets(result: Result, *secrets: str) -> Result:
    """Replace the secrets with asterisks in all that is stored of a response or a failure. Empty secrets are ignored."""

    def mask_text(text: str) -> str:
        return mask_echoes(text.encode(), secrets, may_be_cut=True).decode()

    if isinstance(result, CallbackTransportFailure):
        return replace(result, message=mask_text(result.text))
    return replace(
        result,
        body=mask_echoes(result.body, secrets, may_be_cut=len(result.body) > KEPT_BYTES_MAX),
        content_type=result.content_type and mask_text(result.content_type),
        location=result.location and mask_text(result.location),
    )
