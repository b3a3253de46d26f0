"""The tenant setting `reject_credentials`, which keeps obvious credentials out of stored jobs.

It guards against accidents, not against a client that sets out to hide something. Errors name the kind and the field, never the value.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from wheelsched.api.codec import content
from wheelsched.api.context.request import Request
from wheelsched.core.errors import CredentialInPayload
from wheelsched.core.job_logs import NumberedLine
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.attempts import CheckpointRequest
from wheelsched.core.schemas.broadcasts import BroadcastBatch
from wheelsched.core.schemas.events import SinkPut
from wheelsched.core.schemas.flows import FlowTask, RawFlowTasksSchema
from wheelsched.core.schemas.jobs import CommonJobRequestFields, HttpTarget, JobPatch, JobTemplate
from wheelsched.core.schemas.schedules import RunCreate
from wheelsched.core.schemas.waits import SignalRequest
from wheelsched.node import Node

Checked = CommonJobRequestFields | JobPatch | RunCreate | SinkPut | CheckpointRequest | BroadcastBatch | SignalRequest

# Each pattern starts with a literal, which is searched for quickly. Each repeat is bounded, or stops at the slash that the next
# candidate must contain, so a search takes linear time. A quote ends a match, so none spans two JSON strings.
_KINDS: Final = {
    "a PEM private key": re.compile(rb"-----BEGIN [A-Z0-9 ]{0,40}PRIVATE KEY(?: BLOCK)?-----"),
    "an AWS access key id": re.compile(rb"A(?:KIA[A-Z0-9]{16}|SIA[A-Z2-7]{16})(?<![A-Za-z0-9].{20})(?![A-Za-z0-9])"),
    "a wheelsched token": re.compile(rb"wst_(?<![A-Za-z0-9].{4})[A-Za-z0-9_-]{43}(?![A-Za-z0-9])"),
    # The host may be empty, as for a Unix socket. Digits before a comma or a semicolon are a port, not the start of a password.
    "a URL with a password": re.compile(rb'://[^\s/?#"<>:\[]*+:(?![0-9]{1,5}[,;])[^\s/?#"<>@]++@'),
}
# JSON inside a JSON string has its backslashes doubled, so any number of them introduces an escape.
_ESCAPE: Final = re.compile(rb"\\+(u[0-9A-Fa-f]{4}|[/bfnrt])?")
# A stream is searched in parts, which overlap so that a credential may lie across two.
_SEARCHED_AT_ONCE_BYTES: Final = 64 * 1024
_OVERLAP_BYTES: Final = 4 * 1024


def _unescape(match: re.Match[bytes]) -> bytes:
    escape = match[1] or b"\\"
    if len(escape) > 1:
        return bytes([min(int(escape[1:], 16), 0x80)])  # the patterns treat all bytes outside ASCII alike
    return escape if escape in b"/\\" else b" "


def find_credential(text: bytes) -> str:
    """Search JSON or plain text for a credential. Return the name of the kind that was found, or an empty string if there is none."""
    if b"\\" in text:
        text = b"%b\n%b" % (text, _ESCAPE.sub(_unescape, text))
    return next((kind for kind, pattern in _KINDS.items() if pattern.search(text)), "")


def _is_enabled(node: Node, tenant: str) -> bool:
    settings = node.access.settings_of(tenant)
    return settings is not None and settings.reject_credentials


def needs_check(node: Node, request: Request) -> bool:
    """Return whether the tenant has `reject_credentials` set and the raw body seems to contain a credential.

    If so, the caller must decode the whole body and pass it to `check`, which decides.
    """
    return _is_enabled(node, request.tenant) and bool(find_credential(request.body))


def check(node: Node, request: Request, model: Checked) -> None:
    """Raise `CredentialInPayload` if the decoded body `model` contains a credential and the tenant has `reject_credentials` set.

    If the body describes a flow, validate its `tasks` before calling this.
    """
    if not _is_enabled(node, request.tenant):
        return
    for pointer, text in _fields(model):
        if kind := find_credential(text):
            detail = (
                f"{pointer[1:].replace('/', '.')} contains {kind}, and this tenant has reject_credentials set; send a reference to the "
                "secret instead"
            )
            raise CredentialInPayload(detail, errors=({"pointer": pointer, "detail": detail},))


async def checked_stream(node: Node, tenant: str, pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the pieces of a step's result. Raise `CredentialInPayload` where `check` would if that result were in the checkpoint."""
    is_enabled, tail = _is_enabled(node, tenant), b""
    async for piece in pieces:
        for start in range(0, len(piece) if is_enabled else 0, _SEARCHED_AT_ONCE_BYTES):
            text = tail + piece[start : start + _SEARCHED_AT_ONCE_BYTES]
            if kind := find_credential(text):
                raise CredentialInPayload(
                    f"the step's result contains {kind}, and this tenant has reject_credentials set; send a reference to the secret instead"
                )
            tail = text[-_OVERLAP_BYTES:]
            await asyncio.sleep(0)
        yield piece


async def masked(node: Node, tenant: str, lines: list[NumberedLine]) -> list[NumberedLine]:
    """Return a log's lines with a notice in place of each that contains a credential, if the tenant has `reject_credentials` set.

    A log is never rejected, because it travels with an attempt's outcome.
    """
    if not _is_enabled(node, tenant):
        return lines
    await asyncio.sleep(0)  # a batch may have a thousand logs
    notice = "[This line was removed, because it contained {} and the tenant has reject_credentials set.]"
    return [replace(line, message=notice.format(kind)) if (kind := find_credential(line.message.encode())) else line for line in lines]


def _fields(model: Checked) -> Iterator[tuple[str, bytes]]:
    """Yield the JSON pointer and content of each request field that must be searched for credentials."""
    if isinstance(model, SinkPut):
        yield from _pairs("/headers", model.headers or {})
        return
    if isinstance(model, SignalRequest):
        yield from (("/name", model.name.encode()), ("/value", bytes(model.value)))
        return
    if isinstance(model, BroadcastBatch):
        yield from ((f"/messages/{index}/payload", bytes(message.payload)) for index, message in enumerate(model.messages))
        return
    for field in content.CHECKED_REQUEST_FIELDS:
        if value := getattr(model, field, None):
            yield f"/{field}", bytes(value)
    if not isinstance(model, RunCreate | CheckpointRequest):
        yield from _pairs("/labels", model.labels or {})
    if isinstance(model, CommonJobRequestFields) and isinstance(model.target, HttpTarget):
        yield from _pairs("/target/headers", model.target.headers or {})
        yield "/target/body", (model.target.body or "").encode()
    if isinstance(model, JobTemplate) and model.tasks:
        for name, task in strict_json.decode_part(RawFlowTasksSchema, b'{"tasks":%b}' % bytes(model.tasks)).tasks.items():
            for pointer, text in _fields(strict_json.decode_part(FlowTask, bytes(task))):
                yield f"/tasks/{name}{pointer}", text


def _pairs(pointer: str, pairs: Mapping[str, object]) -> Iterator[tuple[str, bytes]]:
    for name, value in pairs.items():
        yield pointer, name.encode()  # first, because the next pointer repeats the name
        if isinstance(value, str):
            yield f"{pointer}/{strict_json.escape_pointer(name)}", value.encode()
