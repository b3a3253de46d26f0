"""What a handler gets and what it gives: a request already routed, and a response as bytes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Final

import msgspec

from wheelsched.api.context.shared_state import SharedState
from wheelsched.core.errors import Forbidden
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.audit import NOBODY, Author
from wheelsched.model.rows import ClaimedJob
from wheelsched.model.tenants import DEFAULT, covers
from wheelsched.services.blobs.service import Download
from wheelsched.services.tenants.auth import ANYBODY, Principal

JSON: Final = b"application/json"
PROBLEM: Final = b"application/problem+json"


class Request(msgspec.Struct, gc=False):
    """`name` is the decoded `{…}` of the path, "" where it has none; `query` maps each name to its values in order. `tenant`: whose things
    it is about; empty, of the few calls that may concern several: all."""

    shared: SharedState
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
    dedup_id: int = 0  # of a change: one that was sent again is known by it
    author: Author = NOBODY  # of a change that goes on record
    pieces: AsyncIterator[bytes] | None = None  # instead of `body`, where that is no JSON

    @property
    def actor(self) -> str:
        """Who is told to have done it."""
        return self.caller.name

    def may_name(self, queue: str) -> bool:
        """Whether the caller's token is good for a queue."""
        return covers(self.caller.queues, queue)

    def check_queue(self, queue: str) -> None:
        if not self.may_name(queue):
            raise Forbidden(f"the token cannot access queue {queue}; it is restricted to {', '.join(self.caller.queues or ())}")


class Response(msgspec.Struct, gc=False):
    """`headers` are whole lines, CRLF included. `claimed_jobs`: jobs that go back if the answer does not arrive."""

    status: int
    body: bytes
    content_type: bytes = JSON
    headers: tuple[bytes, ...] = ()
    claimed_jobs: list[ClaimedJob] | None = None
    payload_ref: str = ""  # instead of `body`: the node that was called opens this blob, and has it in `download`
    download: Download | None = None
    may_be_stored: bool = False  # by a browser, which asks before each use


def ok(answer: msgspec.Struct) -> Response:
    return Response(200, encode(answer))
