"""Checks that the blobs that a request refers to exist, and that its token may use them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from wheelsched.api.context import strict_queues
from wheelsched.api.context.request import Request
from wheelsched.core.errors import InvalidRequest, NotFound, Unavailable, WheelschedError
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.tracebacks import without_frames
from wheelsched.model.blobs import cannot_be_named, named_by
from wheelsched.node import Node

_LOOKED_UP_AT_ONCE: Final = 8


async def check(node: Node, request: Request, spec: bytes) -> None:
    """Raise `InvalidRequest` unless the caller may use every blob that `spec`, an encoded `JobSpec`, refers to.

    Whether a blob is too old to be used is checked later, by the state machine.
    """
    for ref, pointer in named_by(spec).items():
        await check_ref(node, request, ref, pointer)


async def check_ref(node: Node, request: Request, ref: str, pointer: str = "/payload_ref") -> None:
    """Raise `InvalidRequest` for the field at `pointer` unless the tenant has the blob `ref` and the caller may use it."""
    try:
        found = await node.blobs.open(request.tenant, ref)
    except NotFound as error:
        raise invalid(pointer, error.detail) from None
    if found is None or not await strict_queues.may_use_blob(node, request, ref):
        raise invalid(pointer, cannot_be_named(ref))


async def errors_by_spec(node: Node, request: Request, specs: Sequence[bytes]) -> dict[bytes, WheelschedError]:
    """Check that the caller may use the blobs that these encoded `JobSpec`s refer to, and return the error for each spec that fails.

    The specs are checked concurrently. If the object store is unavailable, all specs not yet checked get that error without a lookup.
    """
    errors: dict[bytes, WheelschedError] = {}
    left = iter(set(specs))

    async def check_remaining() -> None:
        for spec in left:
            try:
                await check(node, request, spec)
            except InvalidRequest as error:
                errors[spec] = without_frames(error)
            except Unavailable as error:
                errors.update(dict.fromkeys((spec, *left), without_frames(error)))

    await asyncio.gather(*(check_remaining() for _ in range(_LOOKED_UP_AT_ONCE)))
    return errors
