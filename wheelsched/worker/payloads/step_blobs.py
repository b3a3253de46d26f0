"""How a step's result is stored as a blob, so that the checkpoint stays small.

The checkpoint then has `{"blob": NUMBER}` as the result, and `BLOB_LOSS` as its loss. The blob has the real `result` and `loss`.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from msgspec import Raw

from wheelsched.client.encoding import decode, decode_json, encode_json
from wheelsched.worker.payloads.step_results import SavedStep

# No real loss has a path into a number. An SDK that knows no blobs raises when it follows this one, instead of returning the placeholder.
BLOB_LOSS: Final = {"paths": [["blob", 0]]}


class BlobTransfer(NamedTuple):
    """An upload of `content`, or without it a download. An upload `is_optional` if the checkpoint has room for the result."""

    number: int
    content: bytes | None = None
    is_optional: bool = False


def placeholder(number: int) -> SavedStep:
    return SavedStep(b'{"blob":%d}' % number, BLOB_LOSS)


def blob_number(result: Any, loss: Any) -> int | None:
    """Return the number of the blob that a step's entries in a checkpoint stand for, or None if they are its own result and loss."""
    return result["blob"] if loss == BLOB_LOSS and isinstance(result, dict) and type(result.get("blob")) is int else None


def to_blob(step: SavedStep) -> bytes:
    return b'{"result":%b,"loss":%b}' % (step.raw, encode_json(step.loss))


def from_blob(content: bytes) -> SavedStep:
    fields = decode(content, dict[str, Raw])
    return SavedStep(bytes(fields["result"]), decode_json(fields["loss"]))
