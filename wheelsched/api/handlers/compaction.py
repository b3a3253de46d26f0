"""Handlers that start a compaction of all nodes, and report its progress."""

from __future__ import annotations

from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core.schemas.compaction import CompactionList
from wheelsched.core.schemas.strict_json import encode
from wheelsched.node import Node


async def start(node: Node, request: Request) -> Response:
    return Response(202, encode(await node.compactions.start(request.author)))


async def list_compactions(node: Node, request: Request) -> Response:
    return ok(CompactionList(compactions=await node.compactions.recent()))
