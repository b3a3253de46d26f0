"""Reads the checkpoints that `on_enqueue` hooks encrypted before release 0.10.0. No worker writes this form any more.

Such a checkpoint is the list [_MARK, value, labels], with the labels that the hooks had set, such as a nonce.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.client import ClaimedJob
from wheelsched.client.encoding import decode_json, encode_json

_MARK: Final = "wheelsched.encoded"


def encoded_part(checkpoint: bytes) -> bytes | None:
    """Return what the hooks have made of a stored checkpoint, or None if it is stored as it was saved."""
    if _MARK.encode() in checkpoint[:40]:
        match decode_json(checkpoint):
            case [mark, value, _] if mark == _MARK:
                return encode_json(value)
    return None


def as_payload(claimed: ClaimedJob, checkpoint: bytes) -> tuple[ClaimedJob, bytes]:
    """Return the job and the payload from which the `around` hooks restore an encoded checkpoint."""
    _, value, labels = decode_json(checkpoint)
    return replace(claimed, labels={**claimed.labels, **labels}), encode_json(value)
