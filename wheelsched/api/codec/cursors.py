"""Pagination: opaque, URL-safe cursors that are valid only for the listing that issued them, and the related query parameters."""

from __future__ import annotations

import hashlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Annotated, Final

import msgspec

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.limits import PAGE_DEFAULT, PAGE_MAX, WAIT_S_MAX
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import shown
from wheelsched.services.result_types import JobFilter

Query = dict[str, list[str]]

_CHECK_BYTES: Final = 8
_WaitS = Annotated[float, msgspec.Meta(ge=0, le=WAIT_S_MAX)]


class CursorCodec:
    """Encodes and decodes the cursors of one listing. A cursor is a position plus a checksum over it, the cluster name and the filter.

    The checksum catches mistakes and is not a security measure. A forged position reveals nothing, because every page is filtered by
    tenant. Cursors are the same on all nodes, so any node can continue a listing.
    """

    __slots__ = ("_key", "_scope")

    def __init__(self, cluster: str, listing: str, wanted: JobFilter | str) -> None:
        self._key = cluster.encode()[:64]
        if isinstance(wanted, JobFilter):
            statuses = sorted(int(status) for status in wanted.statuses)
            scope = (listing, wanted.tenant, wanted.queue, statuses, sorted(wanted.labels), wanted.from_ms, wanted.to_ms, wanted.schedule)
            self._scope = (
                repr((*scope, wanted.error_group, wanted.descending, *wanted.job_keys)) + wanted.job_key + wanted.parent
            ).encode()
            if wanted.payload or wanted.error or not wanted.upcoming_runs:  # other cursors stay valid across releases
                self._scope += ascii((wanted.payload, wanted.error, wanted.upcoming_runs)).encode()
        else:
            self._scope = repr((listing, wanted)).encode()

    def cursor(self, position: bytes | None) -> str | None:
        """Return the cursor for a position, or None if `position` is None because there are no more pages."""
        if position is None:
            return None
        return urlsafe_b64encode(position + self._check(position)).rstrip(b"=").decode()

    def open(self, cursor: str) -> bytes:
        """Return the position in a cursor. Raise `InvalidRequest` if this listing did not issue it."""
        try:
            decoded = urlsafe_b64decode(cursor.encode("ascii") + b"=" * (-len(cursor) % 4))
        except ValueError:
            raise _invalid_cursor(cursor) from None
        position, check = decoded[:-_CHECK_BYTES], decoded[-_CHECK_BYTES:]
        # Compare the string too, because base64 decoders ignore some changes to the last character.
        if check != self._check(position) or self.cursor(position) != cursor:
            raise _invalid_cursor(cursor)
        return position

    def _check(self, position: bytes) -> bytes:
        return hashlib.blake2b(position + self._scope, digest_size=_CHECK_BYTES, key=self._key, person=b"ws-cursor").digest()


def _invalid_cursor(cursor: str) -> InvalidRequest:
    return invalid("?cursor", f"cursor {shown(cursor)} is invalid or belongs to a different list or filter; start again without a cursor")


def position_of(query: Query, codec: CursorCodec) -> bytes | None:
    """Return the position in the `cursor` parameter, or None if there is no cursor."""
    return codec.open(query["cursor"][0]) if "cursor" in query else None


def limit_of(query: Query) -> int:
    """Return the page size from the `limit` parameter, or the default."""
    return count_of(query, "limit", PAGE_MAX, advice="use next_cursor for more") or PAGE_DEFAULT


def count_of(query: Query, name: str, most: int, *, advice: str) -> int | None:
    """Return an integer parameter from 1 to `most`, or None if it is absent. `advice` ends the error message for an invalid value."""
    if name not in query:
        return None
    text = query[name][0]
    if not (text.isascii() and text.isdigit() and len(text) <= 9 and 1 <= int(text) <= most):
        raise invalid(f"?{name}", f"{name} {shown(text)} must be an integer from 1 to {most}; {advice}")
    return int(text)


def wait_s_of(query: Query) -> float:
    """Return the `wait_s` parameter of a long poll, or 0 if it is missing."""
    text = query.get("wait_s", ["0"])[0]
    try:
        return msgspec.json.decode(text, type=_WaitS)
    except msgspec.DecodeError:
        raise invalid("?wait_s", f"wait_s {shown(text)} must be a number from 0 to {WAIT_S_MAX}") from None
