"""A blob's reference, and the rows that say who names it.

A blob may be named anew for 24 hours and is not deleted before it is 48 hours old. So when the sweep finds no row for an old blob, none
can come any more: no create loses its blob, and nothing has to be locked.
"""

from __future__ import annotations

import re
from typing import Final

from wheelsched.model import keys
from wheelsched.model.flows import decode_graph
from wheelsched.model.rows import decode_spec

NAMED_WITHIN_MS: Final = 24 * 3_600_000
KEPT_MS: Final = 2 * NAMED_WITHIN_MS

# As a job's id: 48 bits of Unix milliseconds, and 80 that tell it from others.
REF: Final = re.compile(r"blob_([0-9a-f]{12})[0-9a-f]{20}")


def make_ref(now_ms: int, tail: bytes) -> str:
    return f"blob_{now_ms:012x}{tail[:10].hex()}"


def uploaded_at_ms(ref: str) -> int | None:
    """None where the text is no reference."""
    found = REF.fullmatch(ref)
    return None if found is None else int(found[1], 16)


def named_by(spec: bytes) -> dict[str, str]:
    """The references in a `JobSpec` and its tasks, each with a place where it stands in the job's JSON."""
    if b"blob_" not in spec:
        return {}
    job = decode_spec(spec)
    tasks = decode_graph(job.graph).tasks if job.graph else ()
    named = {ref: f"/tasks/{task.name}{pointer}" for task in tasks for ref, pointer in named_by(task.spec).items()}
    return named | {job.payload_ref: "/payload_ref"} if job.payload_ref else named


def naming_key(group: int, ref: str, owner: bytes = b"") -> bytes:
    """META family, an empty row: the job or schedule with the id `owner` names the blob."""
    return keys.group_prefix(group) + b"b" + ref.encode() + owner


def cannot_be_named(ref: str) -> str:
    """The same words for one that is too old, another tenant's, and one that never was."""
    return f"payload_ref {ref} is unknown or more than 24 hours old; upload the payload with POST /v1/blobs"
