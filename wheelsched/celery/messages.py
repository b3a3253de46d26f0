"""Converts between kombu's messages and jobs.

A job's payload is `{"task", "args", "kwargs", "celery"}`, where `celery` holds the rest of the message. The first three are what the
console shows, and all that `wheelsched import celery-beat` writes. A body that is not plain JSON, such as a pickle, is stored in
`celery.body` instead of `args` and `kwargs`.
"""

from __future__ import annotations

import base64
import hashlib
import re
import uuid
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import kombu
import msgspec
from celery.utils.saferepr import saferepr
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.exceptions import EncodeError
from kombu.serialization import loads
from kombu.utils import json as kombu_json
from msgspec import Raw

from wheelsched.client import ClaimedJob, Job, JobOptions
from wheelsched.client.encoding import decode, decode_json, encode_json, encode_plain_object, format_instant
from wheelsched.core.json_depth import is_deeper
from wheelsched.core.limits import ATTEMPTS_MAX, DELAY_S_MAX, DEPTH_MAX, JOB_KEY_LENGTH_MAX, LABEL_VALUE_LENGTH_MAX
from wheelsched.core.schemas.enums import PriorityName
from wheelsched.leasing.error_text import fit_error

# A longer delay than the node accepts is served in stages of this length.
STAGE_S: Final = DELAY_S_MAX - 86_400
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_JSON: Final = "application/json"
_NO_CANVAS: Final = b'{"callbacks":null,"errbacks":null,"chain":null,"chord":null}'
# Only a requeue or a lost worker uses up an attempt, because Celery retries a task with a new message.
_RETRY: Final = {"max_attempts": ATTEMPTS_MAX, "initial_backoff_s": 1, "max_backoff_s": 60}
_is_job_key: Final = re.compile(rf"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]{{1,{JOB_KEY_LENGTH_MAX}}}").fullmatch

Envelope = dict[str, Any]  # what kombu's `prepare_message` returns


class _Rest(msgspec.Struct, omit_defaults=True):
    """The parts of a message other than its task's arguments. Headers and properties are in kombu's JSON, which can hold dates."""

    headers: Raw
    properties: Raw
    content_type: str | None = _JSON
    content_encoding: str | None = "utf-8"
    canvas: Raw = Raw()
    body: str = ""  # in Base64
    staged_until: datetime | None = None


class _Payload(msgspec.Struct, omit_defaults=True):
    task: str | None = None
    args: Raw = Raw()
    kwargs: Raw = Raw()
    celery: _Rest | None = None
    unsent: str | None = None  # why the message could not be stored


_split_body: Final = msgspec.json.Decoder(tuple[Raw, Raw, Raw]).decode


class Message(kombu.Message):
    """A received message. `delivery` is None for a broadcast. `staged_until` is the ETA, if that was too far ahead for the node."""

    delivery: Any = None
    staged_until: datetime | None = None

    @property
    def task_id(self) -> str | None:
        return _task_fields(self.headers, self.body, self.content_type, self.content_encoding, (_JSON,)).id

    @property
    def eta(self) -> datetime | None:
        return _parse_eta(_task_fields(self.headers, self.body, self.content_type, self.content_encoding, (_JSON,)).eta)


class TaskFields(msgspec.Struct, frozen=True):
    """What the transport reads from a task's message. All fields are None for any other message."""

    name: str | None = None
    id: str | None = None
    eta: Any = None


def task_of(envelope: Envelope) -> TaskFields:
    """Return the task in a message that this process is publishing."""
    content_type = envelope["content-type"]
    return _task_fields(envelope["headers"], envelope["body"], content_type, envelope["content-encoding"], (content_type,))


def _task_fields(headers: Any, body: Any, content_type: str, content_encoding: str, accept: tuple[str, ...]) -> TaskFields:
    fields = headers
    if "task" not in headers:
        with suppress(Exception):  # Version 1 of Celery's protocol has these fields in the body, but the body may be anything.
            fields = loads(body, content_type, content_encoding, accept=accept)
    if not isinstance(fields, dict) or not isinstance(fields.get("task"), str) or fields.get("id") is None:
        return TaskFields()
    return TaskFields(fields["task"], str(fields["id"]), fields.get("eta"))


def job_key_of(task_id: object) -> str:
    """Return the key of a task's jobs, which is its id unless that is not a valid key."""
    text = str(task_id)
    return text if _is_job_key(text) else hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()


def to_job(envelope: Envelope, task: TaskFields, priority: PriorityName) -> tuple[bytes, JobOptions]:
    """Return the payload and options of the job for a message, whose `task_of` is `task`."""
    options: JobOptions = {"retry": _RETRY}
    if priority != "default":
        options["priority"] = priority
    if task.name is not None:
        options["job_key"] = job_key_of(task.id)
        labels = {"task": task.name, "retry": envelope["headers"].get("retries")}
        options["labels"] = {name: str(value)[:LABEL_VALUE_LENGTH_MAX] for name, value in labels.items() if value}
    staged_until = None
    if (eta := _parse_eta(task.eta)) is not None:
        if eta - datetime.now(UTC) > timedelta(seconds=STAGE_S):
            options["delay_s"], staged_until = STAGE_S, eta
        else:
            options["run_at"] = format_instant(max(eta, _EPOCH))
    return to_payload(envelope, task.name, staged_until), options


def _parse_eta(eta: Any) -> datetime | None:
    try:
        parsed: datetime | None = maybe_make_aware(maybe_iso8601(eta), UTC) if eta else None
    except (AttributeError, OverflowError, TypeError, ValueError):
        return None  # The worker rejects the task with Celery's own error.
    return parsed


def to_payload(envelope: Envelope, task: str | None = None, staged_until: datetime | None = None) -> bytes:
    """Encode a message as JSON. Raise kombu's `EncodeError` if its headers or properties cannot be encoded."""
    try:
        rest = _Rest(_dumps(envelope["headers"]), _dumps(envelope["properties"]), envelope["content-type"], envelope["content-encoding"])
    except (TypeError, ValueError) as error:
        raise EncodeError(f"the message's headers or properties cannot be encoded as JSON: {error}") from error
    rest.staged_until = staged_until
    body = envelope["body"].encode("utf-8", "surrogatepass") if isinstance(envelope["body"], str) else bytes(envelope["body"] or b"")
    if task is not None and rest.content_type == _JSON and "compression" not in envelope["headers"]:
        # Python's JSON is wider than the node's: it has NaN, and no limit on nesting.
        try:
            args, kwargs, canvas = _split_body(body)
            payload = msgspec.json.encode(_Payload(task, args, kwargs, msgspec.structs.replace(rest, canvas=canvas)))
            # Splitting the body has checked its syntax, which leaves its encoding and depth. A batch adds three levels.
            return payload if body.isascii() and not is_deeper(payload, DEPTH_MAX - 3) else encode_json(payload)
        except (ValueError, RecursionError, msgspec.DecodeError):
            pass
    rest.body = base64.b64encode(body).decode()
    return encode_json(msgspec.json.encode(_Payload(task, celery=rest)))


def unsent_payload(reason: str) -> bytes:
    """Return a payload that stands in for a message that was too large. A worker makes its job a dead letter."""
    return msgspec.json.encode(_Payload(unsent=reason))


def _dumps(value: Any) -> Raw:
    """Encode headers or properties. kombu's JSON is several times slower, so it gets only the values that need it."""
    plain = encode_plain_object(value) if type(value) is dict and {str}.issuperset(map(type, value)) else None
    return Raw(plain or kombu_json.dumps(value, allow_nan=False, separators=(",", ":")))


def _loads(text: bytes) -> Any:
    return kombu_json.loads(text) if b"__type__" in text or b"\\u" in text else decode_json(text)


def from_payload(payload: bytes | Raw, channel: Any) -> Message:
    """Decode a broadcast. Raise ValueError if it is not a message."""
    parsed = _parse(payload)
    if parsed.celery is None:
        raise ValueError("the payload is not a Celery message")
    return _message(parsed, parsed.celery, channel)


def from_job(job: ClaimedJob | Job, queue: str, channel: Any) -> Message:
    """Return the message in a job of the Celery queue `queue`.

    Raise ValueError if the payload is neither a message nor a task, and LookupError if it is a blob that was not downloaded.
    """
    if job.payload_ref is not None and bytes(job.payload_raw) == b"null":
        raise LookupError(f"the blob {job.payload_ref} was not downloaded")
    parsed = _parse(job.payload_raw)
    if parsed.celery is not None:
        return _message(parsed, parsed.celery, channel)
    if parsed.unsent is not None:
        raise ValueError(f"a worker could not send this task, and its arguments were not kept: {parsed.unsent}")
    # The console's forms put the name in the label. Any other field of the payload would be an argument that the task never gets.
    if parsed.task is None and (job.payload or {}).keys() <= {"args", "kwargs"}:
        parsed.task = job.labels.get("task")
    if parsed.task is None:
        raise ValueError('the payload is not a Celery task; it must be an object with "task", and optionally "args" and "kwargs"')
    parsed.args, parsed.kwargs = (Raw() if bytes(value) == b"null" else value for value in (parsed.args, parsed.kwargs))
    args, kwargs = msgspec.json.decode(parsed.args or b"[]", type=list), msgspec.json.decode(parsed.kwargs or b"{}", type=dict)
    task_id = str(uuid.UUID(job.job_id.removeprefix("job_")))
    headers = {"lang": "py", "task": parsed.task, "id": task_id, "root_id": task_id, "retries": 0, "origin": job.schedule or "wheelsched"}
    headers |= {"argsrepr": saferepr(args, 1024), "kwargsrepr": saferepr(kwargs, 1024)}
    properties = {"correlation_id": task_id, "priority": 0, "delivery_info": {"exchange": "", "routing_key": queue}}
    return _message(parsed, _Rest(_dumps(headers), _dumps(properties), canvas=Raw(_NO_CANVAS)), channel)


def is_published_task(job: Job) -> bool:
    """Return whether a job is a task that was sent through the transport, so that someone may be waiting for its result."""
    try:
        parsed = _parse(job.payload_raw)
    except ValueError:
        return False
    return parsed.task is not None and parsed.celery is not None


def _parse(payload: bytes | Raw) -> _Payload:
    try:
        return _Payload() if bytes(payload) == b"null" else decode(bytes(payload), _Payload)
    except msgspec.DecodeError as error:
        raise ValueError(f"the payload is not a Celery task: {error}") from None


def _message(parsed: _Payload, rest: _Rest, channel: Any) -> Message:
    headers, properties = _loads(bytes(rest.headers)), _loads(bytes(rest.properties))
    if not isinstance(headers, dict) or not isinstance(properties, dict) or not isinstance(properties.get("delivery_info"), dict):
        raise ValueError("the payload is not a Celery message: its headers, properties and delivery_info must be objects")
    if rest.canvas:
        body = b"[%b, %b, %b]" % (bytes(parsed.args) or b"[]", bytes(parsed.kwargs) or b"{}", bytes(rest.canvas))
    else:
        body = base64.b64decode(rest.body)
    message = Message(
        body=body,
        channel=channel,
        content_type=rest.content_type,
        content_encoding=rest.content_encoding,
        headers=headers,
        properties=properties,
        delivery_info=properties["delivery_info"],
    )
    message.staged_until = rest.staged_until
    return message


def describe_failure(kind: str, message: str, traceback: str = "") -> dict[str, str]:
    """Return a job's error, within the node's limit of 4 KiB."""
    error = fit_error(kind, message, traceback)
    if not traceback:
        del error["traceback"]
    return error
