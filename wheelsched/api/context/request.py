"""The `Request` that a handler receives and the `Response` that it returns."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Final

import msgspec

from wheelsched.api.context.shared_state import SharedHttpHandlerState
from wheelsched.core.errors import Forbidden
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.audit import NOBODY, AuditAuthor
from wheelsched.model.rows import ClaimedJob
from wheelsched.model.tenants import DEFAULT, covers
from wheelsched.services.blobs.service import BlobDownload
from wheelsched.services.tenants.auth import ANYBODY, Principal

JSON: Final = b"application/json"
PROBLEM: Final = b"application/problem+json"
# For a request on a port that several node processes share, the port that reaches only this process. Otherwise 0.
OWN_PORT_INSTEAD: Final = ContextVar("own_port_instead", default=0)
# For a claim on a connection beyond the limit, the detail of the 503 that it gets if no job is ready. Otherwise empty.
OVER_CONNECTION_LIMIT: Final = ContextVar("over_connection_limit", default="")


class Request(msgspec.Struct):
    """A request that has been routed and authenticated.

    Attributes:
        shared: The state that all requests to this node share.
        name: The decoded value of the path's `{…}` parameter, or an empty string if it has none.
        query: The values of each query parameter, in order.
        tenant: The tenant whose resources the request concerns. On the few routes that can span tenants, empty means all of them.
    """

    shared: SharedHttpHandlerState
    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes
    request_id: str
    name: str = ""
    query: dict[str, list[str]] = {}
    tenant: str = DEFAULT
    caller: Principal = ANYBODY
    traceparent: str = ""
    dedup_id: int = 0  # identifies a change, so that the state machine can recognise a repeat
    author: AuditAuthor = NOBODY  # set for a change that is recorded in the audit log
    pieces: AsyncIterator[bytes] | None = None  # replaces `body` on routes that stream a non-JSON body
    is_resent: bool = False  # an earlier try of this request has an unknown outcome

    @property
    def actor(self) -> str:
        """The caller's name, as recorded in a job's history."""
        return self.caller.name

    def may_name(self, queue: str) -> bool:
        """Return whether the caller's token may access `queue`."""
        return covers(self.caller.queues, queue)

    def check_queue(self, queue: str) -> None:
        """Raise `Forbidden` unless the caller's token may access `queue`."""
        if not self.may_name(queue):
            raise Forbidden(f"the token cannot access queue {queue}; it is restricted to {', '.join(self.caller.queues or ())}")


class Response(msgspec.Struct, gc=False):
    """A response that is ready to be written.

    Attributes:
        headers: Complete header lines, each ending in CRLF.
        claimed_jobs: The jobs to release if the response is not delivered.
    """

    status: int
    body: bytes
    content_type: bytes = JSON
    headers: tuple[bytes, ...] = ()
    claimed_jobs: Sequence[ClaimedJob] | None = None
    payload_ref: str = ""  # a blob to send instead of `body`; the node that the client called opens it as `download`
    download: BlobDownload | None = None
    may_be_stored: bool = False  # a browser may cache the response, but must revalidate it before each use


def ok(body: msgspec.Struct) -> Response:
    """Return a 200 response with `body` encoded as JSON."""
    return Response(200, encode(body))
