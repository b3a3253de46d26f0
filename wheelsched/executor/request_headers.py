"""Builds the headers of a callback or sink request, apart from its signature."""

from __future__ import annotations

from multidict import CIMultiDict

from wheelsched import tracing
from wheelsched.core.blob_refs import JSON, media_type_of
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas.callbacks import METHODS_WITHOUT_BODY, OutgoingWebhookRequest
from wheelsched.core.schemas.executor import ClaimedCallback
from wheelsched.core.schemas.jobs import SecretHeader
from wheelsched.executor.host_secrets import CallbackHostCredentials, CallbackSecretError


def build_headers(
    job: OutgoingWebhookRequest, host: CallbackHostCredentials | None, token: str, agent: str, now_s: float
) -> CIMultiDict[str]:
    """Build the HTTP headers of a callback or sink request.

    `host` supplies the values of secret headers. It is None if the connection is not encrypted, and a secret header then raises
    `CallbackSecretError`. `token` is the OAuth token for the Authorization header, if that needs one.
    """
    headers = CIMultiDict({"User-Agent": agent, "Accept-Encoding": "identity"})  # responses are never decompressed
    if job.target.method not in METHODS_WITHOUT_BODY:
        headers["Content-Type"] = _default_content_type(job)
    for name, value in job.target.headers.items():
        if isinstance(value, SecretHeader):
            if host is None:
                raise CallbackSecretError(f"the header {name} contains a secret, so the URL must use https")
            headers[name] = f"Bearer {token}" if token and name.lower() == "authorization" else host.value(value.secret)
        else:
            headers[name] = value
    deadline_ms = int((now_s + job.timeout_s) * 1000)  # rounded down, so that the receiver is never promised time that it lacks
    # A target cannot set any of the remaining headers, so they replace nothing.
    headers.add("Idempotency-Key", job.idempotency_key)
    headers.add("Wheelsched-Deadline", format_instant(deadline_ms))
    if isinstance(job, ClaimedCallback):
        headers.extend(_job_headers(job))
    return headers


def _default_content_type(job: OutgoingWebhookRequest) -> str:
    if isinstance(job.target.body, str):
        return "text/plain; charset=utf-8"
    return JSON if job.payload_ref is None else media_type_of(job.payload_ref)


def _job_headers(job: ClaimedCallback) -> dict[str, str]:
    values = {
        "Wheelsched-Job-Id": job.job_id,
        "Wheelsched-Queue": job.queue,
        "Wheelsched-Attempt": str(job.attempt),
        "Wheelsched-Max-Attempts": str(job.max_attempts),
        "Wheelsched-Fencing-Token": str(job.fencing_token),
        "Wheelsched-Fire-At": job.fire_at,
    }
    if job.attempts_left is not None:
        values["Wheelsched-Attempts-Left"] = str(job.attempts_left)
    if job.schedule is not None:
        values["Wheelsched-Schedule"] = job.schedule
    if job.scheduled_for is not None:
        values["Wheelsched-Scheduled-For"] = job.scheduled_for
    if (traceparent := tracing.traceparent() or job.traceparent) is not None:
        values["traceparent"] = traceparent
    return values
