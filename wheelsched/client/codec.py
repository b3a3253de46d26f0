"""`Codec`: an application's conversion of payloads, results and checkpoints, and the rules for where it applies.

An encoded value is stored as an *envelope*, the JSON list `["wheelsched.codec", BASE64]`. It is a list because a worker of an earlier
release would take an object for a checkpoint without steps, and run them again. Any other value is plain, and is read as it is.
"""

from __future__ import annotations

import logging
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from msgspec import Raw

from wheelsched.client.encoding import decode, decode_json, encode_json
from wheelsched.client.payload_details import is_untyped
from wheelsched.core.envelopes import ENVELOPE, MARK, RESULT_PLACEHOLDER, is_envelope
from wheelsched.core.errors import WheelschedError
from wheelsched.core.masking import hides_frames
from wheelsched.core.own_labels import DETAILS_LABEL

log = logging.getLogger("wheelsched.client")

_VALUE_FIELDS: Final = frozenset({"payload", "result", "checkpoint"})
_NESTED_FIELDS: Final = frozenset({"job", "jobs", "results", "schedule", "schedules", "job_template"})


class CodecError(WheelschedError):
    """A codec has raised an exception, or a value is encoded and the client has no codec that decodes it."""

    code, status, title = "codec-error", 400, "Codec failed"


class Codec:
    """Converts payloads, results and checkpoints on their way to and from the server, usually to encrypt them.

    Both functions take and return bytes. They run on the event loop and in any thread, so they must be quick and thread-safe.

    Args:
        encode: Converts a value's JSON, or a blob, to what is stored. It may return different bytes each time.
        decode: Restores what `encode` was given, or raises if it cannot.
    """

    @hides_frames
    def __init__(self, encode: Callable[[bytes], bytes], decode: Callable[[bytes], bytes]) -> None:
        if not callable(encode) or not callable(decode):
            raise TypeError("a Codec needs two functions from bytes to bytes, as in Codec(keys.encrypt, keys.decrypt)")
        self._encode, self._decode = encode, decode


def checked_codec(codec: object) -> Codec | None:
    """Return the argument `codec`, or raise TypeError if it is something else."""
    if codec is None or isinstance(codec, Codec):
        return codec
    raise TypeError(f"codec is a {type(codec).__name__}; pass wheelsched.client.Codec(encode, decode)")


def seal(codec: Codec | None, data: bytes) -> bytes:
    """Return the envelope of `data`. Null stays as it is, because it means that there is no value, and nothing is encoded twice."""
    if codec is None or data in (b"null", b"") or is_envelope(data):
        return data
    return b'[%b,"%b"]' % (MARK, b64encode(_convert("encode", codec._encode, data)))


def unseal(codec: Codec | None, stored: bytes) -> bytes:
    """Return the content of an envelope, and anything else unchanged. Raise `CodecError` if it cannot be decoded."""
    if (envelope := ENVELOPE.fullmatch(stored)) is None:
        return stored
    if codec is None:
        raise CodecError("the value is encoded; pass the application's codec to this client")
    return _convert("decode", lambda text: codec._decode(b64decode(text)), envelope[1])


def unseal_or_keep(codec: Codec | None, stored: bytes, *, is_json: bool = True) -> bytes:
    """Decode a value of a response, or leave it to fail when it is read. The request has succeeded, and other jobs may share it."""
    if codec is None or stored == RESULT_PLACEHOLDER or not is_envelope(stored):
        return stored
    try:
        data = unseal(codec, stored)
        return encode_json(data) if is_json else data
    except (CodecError, ValueError) as error:
        log.warning("a value was left encoded: %s", error.detail if isinstance(error, CodecError) else "the codec did not return JSON")
        return stored


def value_of(raw: bytes | Raw) -> Any:
    """Parse a payload, result or checkpoint. Raise `CodecError` if it is still in its envelope."""
    value = decode_json(raw)
    if type(value) is list:
        require_decoded(raw)
    return value


def require_decoded(raw: bytes | Raw) -> None:
    """Raise `CodecError` if a value is still in its envelope."""
    if is_envelope(raw):
        raise CodecError("the value is encoded; the client needs the application's codec, with the key that encoded it")


@hides_frames
def _convert(verb: str, function: Callable[[bytes], bytes], data: bytes) -> bytes:
    try:
        converted: object = function(data)
    except Exception as error:  # Its message may quote the data.
        raise CodecError(f"the codec could not {verb} a value: it raised {type(error).__name__}") from error
    if not isinstance(converted, bytes | bytearray):
        raise CodecError(f"the codec's {verb} function returned a {type(converted).__name__} instead of bytes")
    return bytes(converted)


def fields_of(value: Any) -> dict[str, Any]:
    """Return the fields of a mapping or of an encoded JSON object, without parsing their values. None has no fields."""
    return (decode(bytes(value), _RawObject) if isinstance(value, bytes | Raw) else value and dict(value)) or {}


_RawObject: Final[Any] = dict[str, Raw] | None


def seal_request(codec: Codec | None, body: bytes) -> bytes:
    """Return the JSON of a job or a schedule with its payloads encoded."""
    return body if codec is None else msgspec.json.encode(seal_work(codec, fields_of(body)))


def seal_work(codec: Codec, work: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a job, a flow's task or a schedule with its payloads encoded, except for those that a callback sends.

    Raise ValueError if a callback's receiver would get an envelope.
    """
    sealed, payload = dict(work), encode_json(work.get("payload"))
    if sends_payload(work):
        if is_envelope(payload) or _has(work, "payload_ref"):
            raise ValueError(
                "a callback's receiver cannot read an encoded payload or blob; pass a plain payload, or use a client without a codec"
            )
    elif payload != b"null":
        sealed["payload"] = decode_json(seal(codec, payload))
        drop_untyped_details(sealed)  # They are not encoded, and their checksum would let a reader test guesses.
    if tasks := {name: fields_of(task) for name, task in fields_of(work.get("tasks")).items()}:
        if payload != b"null" or _has(work, "payload_ref"):
            _require_own_payloads(tasks)
        sealed["tasks"] = {name: seal_work(codec, task) for name, task in tasks.items()}
    if template := fields_of(work.get("job_template")):
        sealed["job_template"] = seal_work(codec, template)
    return sealed


def drop_untyped_details(work: dict[str, Any]) -> None:
    """Remove the details that the client has added to a request's fields by itself, in place."""
    if is_untyped(work.get("payload_details")):
        work["payload_details"] = ""
    if is_untyped((labels := fields_of(work.get("labels"))).pop(DETAILS_LABEL, None)):
        work["labels"] = labels
        if not labels:
            del work["labels"]


def _require_own_payloads(tasks: Mapping[str, Mapping[str, Any]]) -> None:
    """Raise ValueError if one of a flow's tasks is a callback that would inherit the flow's encrypted payload."""
    for name, task in tasks.items():
        if sends_payload(task) and "payload" not in task and not _has(task, "payload_ref"):
            raise ValueError(
                f"task {name!r} is a callback, whose receiver cannot read the flow's encrypted payload; "
                "give the task a payload of its own, which is stored as plain text"
            )


def _has(work: Mapping[str, Any], name: str) -> bool:
    return encode_json(work.get(name)) != b"null"


def sends_payload(work: Mapping[str, Any]) -> bool:
    target = fields_of(work.get("target"))
    return _has(target, "url") and not _has(target, "body") and encode_json(target.get("method")) not in (b'"GET"', b'"DELETE"')


def unseal_response(codec: Codec, document: bytes) -> bytes:
    """Return a response with the values of its jobs and schedules decoded. It never looks inside a value."""
    if MARK not in document or document[:1] not in b"[{":
        return document
    if document.startswith(b"["):
        return b"[%b]" % b",".join(unseal_response(codec, bytes(item)) for item in decode(document, list[Raw]))
    fields = fields_of(document)
    for name, value in fields.items():
        if name in _VALUE_FIELDS:
            fields[name] = Raw(unseal_or_keep(codec, bytes(value)))
        elif name in _NESTED_FIELDS:
            fields[name] = Raw(unseal_response(codec, bytes(value)))
        elif name == "tasks" and bytes(value).startswith(b"{"):
            fields[name] = {key: Raw(unseal_response(codec, bytes(task))) for key, task in fields_of(value).items()}
    return msgspec.json.encode(fields)
