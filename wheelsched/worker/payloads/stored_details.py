"""How a payload's `Details` travel with its job.

They go in a label, so that other readers and earlier workers see the same payload. If they do not fit there, or if the app has a codec,
which does not encode labels, they go in a further field of the payload. Either way, they begin with the payload's checksum, and so stop
applying when someone replaces the payload.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping
from typing import Any, Final

from wheelsched.client import NewJob
from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.client.payload_details import Details, PayloadWithDetails, arguments_of, checksum, find_details, format_details, is_untyped
from wheelsched.core.limits import LABEL_VALUE_LENGTH_MAX, LABELS_MAX
from wheelsched.core.own_labels import DETAILS_LABEL
from wheelsched.worker.payloads.details import with_field_names

# The name of both the label and the field.
DETAILS_NAME: Final = DETAILS_LABEL
_QUOTED_NAME: Final = encode_json(DETAILS_NAME)


def with_details(new: NewJob, details: Details, checked_payload: Any, *, has_codec: bool) -> NewJob:
    """Return `new` with the `details` of `checked_payload`, which hooks may have changed since. Raise ValueError if they have no room."""
    payload = decode_json(new.payload_raw)
    payloads = [payload] if new.payload is checked_payload else [payload, decode_json(encode_json(checked_payload))]
    text = format_details(map(checksum, payloads), details)
    if not has_codec and len(text) <= LABEL_VALUE_LENGTH_MAX and len(labels := new.labels or {}) < LABELS_MAX:
        if type(new.payload) is dict and details != find_details(new.payload):
            carrier = PayloadWithDetails(new.payload)
            carrier.details = text
            new = new.replace(payload=carrier)
        return new.replace(labels={**labels, DETAILS_NAME: text})
    if not isinstance(payload, dict):
        raise ValueError("its time zones, tuples or unset fields cannot be stored beside it; wrap it in a dataclass or a model")
    return new.replace(payload={**payload, DETAILS_NAME: text})


def split_details(raw: bytes, labels: Mapping[str, str]) -> tuple[bytes, Details | None]:
    """Return a job's payload without its details, and the details if they apply to it."""
    text = labels.get(DETAILS_NAME)
    if text is None and _QUOTED_NAME not in raw:
        return raw, None
    payload = decode_json(raw)
    if isinstance(payload, dict) and DETAILS_NAME in payload:
        text, raw = payload.pop(DETAILS_NAME), encode_json(payload)
    checksums, _, body = str(text).partition(" ")
    if checksum(payload) not in checksums.split(","):
        return raw, None
    try:
        details: Details = decode_json(body.encode() if body.startswith("{") else zlib.decompress(base64.b64decode(body)))
    except zlib.error:
        raise ValueError(f"{DETAILS_NAME} is damaged") from None
    if not is_untyped(text):
        return raw, details
    if arguments := arguments_of(payload):
        return raw, {place: with_field_names(inner, arguments.get(place)) for place, inner in details.items()}
    return raw, with_field_names(details, payload)
