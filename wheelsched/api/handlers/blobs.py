"""Blobs over HTTP, and whether those that a job names are there."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from wheelsched.api.context.request import Request, Response
from wheelsched.core.errors import InvalidRequest, NotFound, Unavailable, WheelschedError
from wheelsched.core.schemas.jobs import BlobInfo
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import encode, shown
from wheelsched.model.blobs import cannot_be_named, named_by
from wheelsched.node import Node

OCTETS: Final = b"application/octet-stream"
_LOOKED_UP_AT_ONCE: Final = 8


async def upload(node: Node, request: Request) -> Response:
    assert request.pieces is not None
    (by_content,) = request.query.get("by_content", ("false",))
    if by_content not in ("true", "false"):
        raise invalid("?by_content", f"by_content {shown(by_content)} must be true or false")
    ref, size = await node.blobs.put(request.tenant, request.pieces, by_content=by_content == "true")
    return Response(201, encode(BlobInfo(payload_ref=ref, size=size)), headers=(b"Location: /v1/blobs/%b\r\n" % ref.encode(),))


async def download(node: Node, request: Request) -> Response:
    return await with_blob(node, request.tenant, request.name)


async def with_blob(node: Node, tenant: str, ref: str, headers: tuple[bytes, ...] = ()) -> Response:
    """An answer whose body is a blob."""
    found = await node.blobs.open(tenant, ref)
    if found is None:
        raise NotFound(f"blob {shown(ref)[1:-1]} not found")
    return Response(200, b"", OCTETS, headers, download=found)


async def check(node: Node, tenant: str, spec: bytes) -> None:
    """Raise unless the tenant has the blobs that a `JobSpec` names. Whether they are young enough is decided in the log."""
    for ref, pointer in named_by(spec).items():
        await check_ref(node, tenant, ref, pointer)


async def check_ref(node: Node, tenant: str, ref: str, pointer: str = "/payload_ref") -> None:
    try:
        found = await node.blobs.open(tenant, ref)
    except NotFound as error:
        raise invalid(pointer, error.detail) from None
    if found is None:
        raise invalid(pointer, cannot_be_named(ref))


async def refusals(node: Node, tenant: str, specs: Sequence[bytes]) -> dict[bytes, WheelschedError]:
    """What `check` raises, by spec. A store that has failed is not waited for again."""
    refused: dict[bytes, WheelschedError] = {}
    left = iter(set(specs))

    async def check_next_ones() -> None:
        for spec in left:
            try:
                await check(node, tenant, spec)
            except InvalidRequest as error:
                refused[spec] = error
            except Unavailable as error:
                refused.update(dict.fromkeys((spec, *left), error))

    await asyncio.gather(*(check_next_ones() for _ in range(_LOOKED_UP_AT_ONCE)))
    return refused
