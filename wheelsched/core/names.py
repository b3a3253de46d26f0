"""Derives valid names for queues and schedules from the names that other systems use."""

from __future__ import annotations

import hashlib
import re
from typing import Final

from wheelsched.core.limits import NAME_LENGTH_MAX, NAME_PATTERN

NAME: Final = re.compile(NAME_PATTERN)
_DIGEST_CHARACTERS: Final = 8


def valid_name(text: str, *, prefix: str = "") -> str:
    """Return `prefix + text` if it is a valid name. Otherwise sanitise it and add a hash, so that different texts stay distinct."""
    if NAME.fullmatch(prefix + text):
        return prefix + text
    return name_with_digest(text, text, prefix=prefix)


def name_with_digest(text: str, identity: str, *, prefix: str = "") -> str:
    """Return a valid name that consists of `prefix`, a sanitised form of `text`, and a short hash of `identity`.

    The hash keeps names distinct even if their texts are the same after sanitising.
    """
    digest = hashlib.blake2b(identity.encode("utf-8", "surrogatepass"), digest_size=_DIGEST_CHARACTERS // 2).hexdigest()
    length_max = NAME_LENGTH_MAX - len(prefix) - len(digest) - 1
    slug = re.sub(r"[^A-Za-z0-9._]+", "-", text).strip("-._")[: max(0, length_max)].rstrip("-._")
    return f"{prefix}{slug}-{digest}" if slug else f"{prefix}{digest}"
