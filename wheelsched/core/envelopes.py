"""The stored form of a value that an application's codec has encoded: the JSON list `["wheelsched.codec", BASE64]`."""

from __future__ import annotations

import re
from typing import Final

from msgspec import Raw

# A document without these bytes holds no envelope.
MARK: Final = b'"wheelsched.codec"'
ENVELOPE: Final = re.compile(rb'\s*\[\s*%b\s*,\s*"([A-Za-z0-9+/=]*)"\s*\]\s*' % re.escape(MARK))
# Stands for a result that is a blob. It is an envelope that no codec decodes, so that a client which does not download the blob raises.
RESULT_PLACEHOLDER: Final = b'[%b,"ResultIsInABlob"]' % MARK


def is_envelope(raw: bytes | Raw) -> bool:
    return ENVELOPE.fullmatch(raw) is not None
