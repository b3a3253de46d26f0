"""Turns the exception that ended a request into the failure that its job records."""

from __future__ import annotations

import os

import aiohttp
import structlog
from aiohttp.http_exceptions import HttpProcessingError
from msgspec.structs import replace

from wheelsched.core.schemas.callbacks import NO_TOKEN, OutgoingWebhookRequest
from wheelsched.executor.blobs import BlobUnavailable
from wheelsched.executor.connections import dialer
from wheelsched.executor.connections.progress import HttpRequestProgress
from wheelsched.executor.host_secrets import CallbackSecretError
from wheelsched.executor.outcomes import CallbackTransportFailure, Trouble

log = structlog.get_logger("wheelsched.executor")


def refusal_of(address: str) -> CallbackTransportFailure:
    return CallbackTransportFailure("address-refused", f"{address} is not a public address; add it to executor.allow_networks to allow it")


def failure_of(
    error: Exception, progress: HttpRequestProgress, timeout_s: float, job: OutgoingWebhookRequest | None = None
) -> CallbackTransportFailure:
    """Describe why a request failed. `job` is None for a token request."""
    if isinstance(error, CallbackSecretError):
        return CallbackTransportFailure("secret-missing", str(error))
    if progress.is_waiting_for_token:
        reason = str(error) or f"the token server did not respond within {timeout_s:g} s (timeout_s)"
        return CallbackTransportFailure("token", f"{NO_TOKEN}: {reason}", is_unsent=True)
    if job is not None and (progress.is_signing_blob or isinstance(error.__cause__, BlobUnavailable)):
        reason = str(error.__cause__ or error) or "the read timed out"
        return CallbackTransportFailure("blob-unavailable", f"{job.payload_ref} cannot be read: {reason}")
    if progress.refused and not progress.is_dialled:
        return refusal_of(progress.refused)
    return replace(_classify_error(error, progress, timeout_s, job), is_unsent=not progress.is_connected)


def _classify_error(
    error: Exception, progress: HttpRequestProgress, timeout_s: float, job: OutgoingWebhookRequest | None
) -> CallbackTransportFailure:
    status = progress.status
    match error:
        case aiohttp.ConnectionTimeoutError():
            return CallbackTransportFailure("connection", f"the connection attempt timed out after {dialer.CONNECT_S:g} s")
        case TimeoutError() if progress.is_in_handshake:
            return CallbackTransportFailure("timeout", f"the TLS handshake was not complete after {timeout_s:g} s (timeout_s)")
        case TimeoutError():
            return CallbackTransportFailure("timeout", f"the response was not complete after {timeout_s:g} s (timeout_s)", status)
        case aiohttp.ClientConnectorCertificateError(certificate_error=cause):
            return CallbackTransportFailure("tls", f"the server's certificate was rejected: {getattr(cause, 'verify_message', cause)}")
        case aiohttp.ClientConnectorError(os_error=cause):
            trouble: Trouble = "connection"
            if isinstance(error, aiohttp.ClientConnectorDNSError):
                trouble = "dns"
            elif isinstance(error, aiohttp.ClientSSLError):
                # This errno is OpenSSL's, and `os.strerror` would misreport it as "Operation not permitted".
                return CallbackTransportFailure(
                    "tls", f"the TLS handshake with {error.host}:{error.port} failed: {getattr(cause, 'reason', None) or cause}"
                )
            why = os.strerror(cause.errno) if cause.errno is not None and cause.errno > 0 else cause.strerror or str(cause)
            if progress.is_in_handshake:
                why = f"the TLS handshake failed: {why or 'the server closed the connection'}"
            return CallbackTransportFailure(trouble, f"cannot connect to {error.host}:{error.port}: {why}")
        case aiohttp.ClientHttpProxyError():
            return CallbackTransportFailure("connection", f"the proxy returned {error.status} {error.message}")
        case aiohttp.ClientResponseError() | HttpProcessingError():
            detail = " ".join(error.message.split())[:200]
            return CallbackTransportFailure("invalid-answer", f"the response is not valid HTTP: {detail}", status)
        case aiohttp.ClientPayloadError():
            return CallbackTransportFailure("connection", "the connection closed before the response was complete", status)
        case aiohttp.ServerDisconnectedError():
            what = "a complete" if progress.handler is not None and progress.handler.has_received else "a"
            return CallbackTransportFailure("connection", f"the connection was closed without {what} response")
        case aiohttp.ClientError() | OSError():
            return CallbackTransportFailure("connection", f"the connection was lost: {error}", status)
    # Anything else is a bug in the executor. It fails only this attempt.
    log.error("callback_failed", idempotency_key=job and job.idempotency_key, exc_info=error)
    return CallbackTransportFailure("internal", f"the request could not be sent: {error}", status)
