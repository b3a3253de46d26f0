"""Placed keys: idempotency keys that say in which partition their job is stored.

An ordinary key is hashed, so the jobs of one request land in many Raft groups and each needs a log entry of its own. To avoid that, the
response to a create names a *place* in the `Wheelsched-Place` header, and the client makes its next automatic keys from it:

    wheelsched-retry:<place> <random text>

Jobs with the same place share log entries when they are created, claimed and completed. Clients treat the place as opaque, and an old one
still works.
"""

from __future__ import annotations

import os
import re
from typing import Final

from wheelsched.core.limits import IDEMPOTENCY_KEY_LENGTH_MAX, RETRY_KEY_PREFIX

PLACE_HEADER: Final = "Wheelsched-Place"
PLACE_PATTERN: Final = "[0-9a-f]{16}"
PLACED_KEY_PATTERN: Final = f"{RETRY_KEY_PREFIX}{PLACE_PATTERN} [0-9A-Za-z._-]{{1,128}}"
# Every valid idempotency key, placed or not.
KEY_PATTERN: Final = f"^(?:{PLACED_KEY_PATTERN}|[!-~]{{1,{IDEMPOTENCY_KEY_LENGTH_MAX}}})$"
# Where the place is within a placed key.
PLACE_IN_KEY: Final = slice(len(RETRY_KEY_PREFIX), len(RETRY_KEY_PREFIX) + 16)

_RANDOM_BYTES: Final = 12
_match_place: Final = re.compile(PLACE_PATTERN).fullmatch
_match_key: Final = re.compile(PLACED_KEY_PATTERN).fullmatch


def read_place(header: str | None) -> str:
    """Return the value of a `Wheelsched-Place` response header, or an empty string if the header is missing or malformed.

    The value is a "place": an opaque text that the client puts in its next idempotency keys, so that their jobs share a partition.
    """
    return header if header and _match_place(header) else ""


def new_key(place: str) -> str:
    """Return a random idempotency key for retrying one request. The server remembers such a key only briefly.

    `place` is the value of a `Wheelsched-Place` response header. It becomes part of the key, and tells the server in which partition to
    store the job. If `place` is empty, return an ordinary key.
    """
    return f"{RETRY_KEY_PREFIX}{place} {os.urandom(_RANDOM_BYTES).hex()}" if place else RETRY_KEY_PREFIX + os.urandom(16).hex()


def new_keys(place: str, count: int) -> list[str]:
    """Return `count` random idempotency keys, much faster than calling `new_key` for each. No key needs escaping in JSON.

    `place` is empty, or the value of a `Wheelsched-Place` response header, which chooses the jobs' partition.
    """
    if count <= 0:
        return []
    prefix, size = (f"{RETRY_KEY_PREFIX}{place} ", _RANDOM_BYTES) if place else (RETRY_KEY_PREFIX, 16)
    return (prefix + os.urandom(size * count).hex(",", size).replace(",", "," + prefix)).split(",")


def is_placed(key: str) -> bool:
    """Return whether `key` is a well-formed placed key: an idempotency key that names the partition of its job."""
    return _match_key(key) is not None


def format_place(now_ms: int, partition: int) -> str:
    """Return the value of a `Wheelsched-Place` header, which clients put in idempotency keys to have their jobs stored in `partition`.

    `now_ms` becomes the start of those jobs' ids, so that jobs created together are stored together.
    """
    return f"{now_ms & 0xFFFF_FFFF_FFFF:012x}{partition:04x}"
