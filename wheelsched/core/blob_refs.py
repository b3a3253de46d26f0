"""The references that clients get for blobs: the blob's id and, from format 8 on, a suffix with the media type of its upload.

The type is part of the reference, so it follows the blob into jobs, schedules, backups and exports, and costs no row or lookup. The suffix
is `.json`, or a dot and any other type in URL-safe Base64. Storage, the sweep and idempotency keys use only the id.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Final

JSON: Final = "application/json"
OCTETS: Final = "application/octet-stream"
MEDIA_TYPE_LENGTH_MAX: Final = 150

PAYLOAD_REF: Final = re.compile(r"blob_[0-9a-f]{32}(?:\.[A-Za-z0-9_-]{4,200})?")
_MEDIA_TYPE: Final = re.compile(r"[\w!#$&^.+-]+/[\w!#$&^.+-]+(?: *;[ -~]*)?", re.ASCII)


def is_media_type(text: str) -> bool:
    return len(text) <= MEDIA_TYPE_LENGTH_MAX and _MEDIA_TYPE.fullmatch(text) is not None


def with_media_type(ref: str, media_type: str) -> str:
    """Return the reference for the blob with the id `ref` and a valid media type."""
    if media_type == OCTETS:
        return ref
    return f"{ref}.{'json' if media_type == JSON else urlsafe_b64encode(media_type.encode()).decode().rstrip('=')}"


def blob_id(ref: str) -> str:
    return ref.partition(".")[0]


def media_type_of(ref: str) -> str:
    """Return the media type in a reference. A client may have changed the suffix, so one that is invalid counts as none."""
    suffix = ref.partition(".")[2]
    try:
        media_type = JSON if suffix == "json" else urlsafe_b64decode(suffix + "==").decode()
    except ValueError:
        return OCTETS
    return media_type if is_media_type(media_type) else OCTETS
