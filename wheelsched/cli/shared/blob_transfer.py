"""Gives a copied job or schedule a blob of its own, because a reference can be attached only in its own tenant and for 24 hours."""

from __future__ import annotations

import hashlib
from typing import Final

from wheelsched.cli.shared.node_client import TIMEOUT_S, NodeConnection
from wheelsched.client.transport import Repeat
from wheelsched.core import exact_json
from wheelsched.core.blob_refs import blob_id, media_type_of

TRANSFER_S: Final = 4 * TIMEOUT_S
_TAIL_LENGTH: Final = 20


def download_payload(remote: NodeConnection, job_id: str) -> bytes:
    """Return a job's payload or blob. Unlike a download by reference, this does not need the `work` scope."""
    return remote.client.request("GET", f"/v1/jobs/{job_id}/payload", timeout_s=TRANSFER_S)


def upload_again(remote: NodeConnection, blob: bytes, old_ref: str) -> str:
    """Upload a blob with the media type of `old_ref`, and return its reference.

    It is named by its content, so that a repeated create still matches its idempotency key.
    """
    headers, query = {"Content-Type": media_type_of(old_ref)}, {"by_content": "true"}
    response = remote.client.request("POST", "/v1/blobs", blob, query=query, headers=headers, timeout_s=TRANSFER_S, repeat=Repeat.ALWAYS)
    return str(exact_json.read(response)["payload_ref"])


def content_tail(payload_ref: str, blob: bytes | None) -> str:
    """Return the end of the id that `upload_again` gives `blob` or, if its content is unknown, of that in `payload_ref`."""
    return blob_id(payload_ref)[-_TAIL_LENGTH:] if blob is None else hashlib.sha256(blob).hexdigest()[:_TAIL_LENGTH]
