"""Blob references, and the rows that record which jobs and schedules use a blob.

A blob accepts new references for 24 hours, and is not deleted until it is 48 hours old. So if the sweep finds no row for an old blob, none
can appear later. A new job therefore never loses its blob, and no locking is needed.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from wheelsched.core.blob_refs import blob_id
from wheelsched.model import keys
from wheelsched.model.flows import decode_graph
from wheelsched.model.rows import decode_spec

NAMED_WITHIN_MS: Final = 24 * 3_600_000
KEPT_MS: Final = 2 * NAMED_WITHIN_MS

# Like a job id, a reference has 48 bits of Unix milliseconds followed by 80 bits that make it unique.
REF: Final = re.compile(r"blob_([0-9a-f]{12})[0-9a-f]{20}")


def make_ref(now_ms: int, tail: bytes) -> str:
    return f"blob_{now_ms:012x}{tail[:10].hex()}"


def uploaded_at_ms(ref: str) -> int | None:
    """Return the upload time that is encoded in a blob reference, or None if `ref` is not a valid reference."""
    found = REF.fullmatch(ref)
    return None if found is None else int(found[1], 16)


def named_by(spec: bytes) -> dict[str, str]:
    """Return the ids of the blobs in an encoded `JobSpec` and its tasks, each mapped to its JSON pointer in the request body."""
    if b"blob_" not in spec:
        return {}
    job = decode_spec(spec)
    tasks = decode_graph(job.graph).tasks if job.graph else ()
    named = {ref: f"/tasks/{task.name}{pointer}" for task in tasks for ref, pointer in named_by(task.spec).items()}
    return named | {blob_id(job.payload_ref): "/payload_ref"} if job.payload_ref else named


class ResultBlob(NamedTuple):
    """A result that is too large for its job's row. No response shows its reference, so it can be read only through its job."""

    ref: str
    size: int

    def encode(self) -> bytes:
        """Return what `FinishedJobRow.result` holds in place of JSON, which cannot begin in this way."""
        return b"%b %d" % (self.ref.encode(), self.size)


def result_blob(stored: bytes) -> ResultBlob | None:
    """Return the blob that a stored result refers to, or None if the result is JSON or empty."""
    if stored[:5] != b"blob_":
        return None
    ref, size = stored.split()
    return ResultBlob(ref.decode(), int(size))


def naming_key(group: int, ref: str, owner: bytes = b"") -> bytes:
    """Return the key of the row which records that `owner`, a job or schedule id, references the blob `ref`. The row has no value."""
    return keys.group_prefix(group) + b"b" + ref.encode() + owner


def cannot_be_named(ref: str) -> str:
    """Return the error message for a blob reference that cannot be used.

    The message is the same whether the blob is expired, is unknown or belongs to another tenant.
    """
    return f"payload_ref {ref} is unknown or more than 24 hours old; upload the payload with POST /v1/blobs"
