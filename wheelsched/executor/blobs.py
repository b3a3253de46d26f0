"""Stream a blob as the body of a callback. It is read from the node twice, to sign it and to send it, so it is never fully in memory."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakValueDictionary

import aiohttp
from aiohttp.abc import AbstractStreamWriter

# Each read holds 1 to 2 MiB in the node. The limit is per tenant, so that one tenant's slow receivers cannot delay the others.
_READS_MAX: Final = 16


class BlobUnavailable(Exception):
    """The node could not supply the blob (large payload) that a callback sends. The callback's receiver is not blamed for this failure."""


class ExecutorBlobReader:
    """A reader of any tenant's blobs over the node's socket. It must be created on the event loop."""

    def __init__(self, socket: str) -> None:
        self._session = aiohttp.ClientSession(connector=aiohttp.UnixConnector(socket, limit=0), timeout=aiohttp.ClientTimeout())
        self._read_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def close(self) -> None:
        await self._session.close()

    async def read(self, tenant: str, ref: str, take: Callable[[bytes], Awaitable[None]]) -> int:
        """Pass each piece of a blob to `take`, and return the blob's size. Raise `BlobUnavailable`, or whatever `take` raises."""
        place = self._read_slots.setdefault(tenant, asyncio.Semaphore(_READS_MAX))
        async with place, self._session.get(f"http://node/v1/blobs/{ref}", headers={"Wheelsched-Tenant": tenant}) as response:
            if response.status != 200:
                raise BlobUnavailable((await response.json(content_type=None))["detail"])
            try:
                async for piece in response.content.iter_any():
                    await take(piece)
            except aiohttp.ClientPayloadError:
                raise BlobUnavailable(f"blob storage (blobs.url) failed while reading {ref}") from None
            return response.content.total_bytes


class BlobBody(aiohttp.Payload):
    """An aiohttp request body that streams a blob (a large payload) of `size` bytes.

    `read` fetches the blob, and passes each piece to the function that it is given. It is `ExecutorBlobReader.read` with the first two
    arguments bound.
    """

    def __init__(self, read: Callable[[Callable[[bytes], Awaitable[None]]], Awaitable[int]], size: int) -> None:
        super().__init__(read)
        self._read = read
        self._byte_count = size

    @property
    def size(self) -> int:
        return self._byte_count

    async def write(self, writer: AbstractStreamWriter) -> None:
        await self._read(writer.write)

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        raise TypeError("a blob is not held whole")
