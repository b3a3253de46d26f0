"""Stream a blob as the body of a callback. It is read from the node twice, to sign it and to send it, so it is never fully in memory."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Final
from weakref import WeakValueDictionary

import aiohttp
from aiohttp.abc import AbstractStreamWriter

# Each read holds 1 to 2 MiB in the node. The limit is per tenant, so that one tenant's slow receivers cannot delay the others.
_READS_MAX: Final = 16
# The share of its timeout that a call may spend waiting for its first read. The rest belongs to the receiver.
_WAIT_SHARE: Final = 0.1
# An upload whose receiver takes nothing for this long gives up its read, and later starts another. The time doubles with each stall,
# so that a slow receiver causes only a few more reads.
STALL_S = 1.0
# A receiver that has already accepted a request, and then takes nothing for this long, does not want the rest of its body.
UNREAD_S = 2.0


class BlobUnavailable(Exception):
    """The node could not supply the blob (large payload) that a callback sends. The callback's receiver is not blamed for this failure."""


class BlobGone(BlobUnavailable):
    """The blob does not exist, so waiting for it would not help."""


class BlobStoreDown(Exception):
    """A callback's blob cannot be read for now. Nothing was sent, so its job is snoozed without using an attempt."""


class BlobReadsBusy(Exception):
    """A callback waited too long for one of its tenant's reads. Nothing was sent, so its job is released without using an attempt."""


class ExecutorBlobReader:
    """A reader of any tenant's blobs over the node's socket. It must be created on the event loop."""

    def __init__(self, address: str, token: str = "") -> None:
        self._url = address if token else "http://node"
        connector = aiohttp.TCPConnector(limit=0) if token else aiohttp.UnixConnector(address, limit=0)
        headers = {"Authorization": f"Bearer {token}"} if token else None
        self._session = aiohttp.ClientSession(connector=connector, headers=headers, timeout=aiohttp.ClientTimeout())
        self._slots: WeakValueDictionary[tuple[str, ...], asyncio.Semaphore] = WeakValueDictionary()
        self._admission: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def close(self) -> None:
        await self._session.close()

    def _slot(self, *owner: str) -> asyncio.Semaphore:
        return self._slots.setdefault(owner, asyncio.Semaphore(_READS_MAX))

    async def read_to_sign(self, tenant: str, ref: str, update: Callable[[bytes], None], *, timeout_s: float) -> int:
        """Pass a blob to `update`, and return its size. Raise `BlobReadsBusy` if waiting would use too much of the call's `timeout_s`.

        New calls join the queue for reads one at a time, so that they cannot hold up the uploads of calls that have begun.
        """
        slot, size = self._slot(tenant), 0
        try:
            async with asyncio.timeout(timeout_s * _WAIT_SHARE), self._admission.setdefault(tenant, asyncio.Lock()):
                await slot.acquire()
        except TimeoutError:
            raise BlobReadsBusy from None
        try:
            async with aclosing(self._pieces(tenant, ref)) as pieces:
                async for piece in pieces:
                    update(piece)
                    size += len(piece)
        finally:
            slot.release()
        return size

    async def _pieces(self, tenant: str, ref: str, start: int = 0) -> AsyncGenerator[bytes, None]:
        """Yield a blob from the offset `start`, or raise `BlobUnavailable`."""
        async with self._session.get(f"{self._url}/v1/blobs/{ref}", headers={"Wheelsched-Tenant": tenant}) as response:
            if response.status != 200:
                failure = BlobGone if response.status == 404 else BlobUnavailable
                raise failure((await response.json(content_type=None))["detail"])
            try:
                async for piece in response.content.iter_any():
                    if start < len(piece):
                        yield piece[start:]
                    start = max(start - len(piece), 0)
            except aiohttp.ClientPayloadError:
                raise BlobUnavailable(f"blob storage (blobs.url) failed while reading {ref}") from None

    async def upload(self, tenant: str, ref: str, origin: str, writer: AbstractStreamWriter) -> None:
        """Write a blob to the receiver `origin`. A receiver that stops reading holds up only the uploads to itself."""
        sent, stall_s = 0, STALL_S
        writing: asyncio.Task[None] | None = None
        try:
            async with self._slot(tenant, origin):
                while True:
                    async with self._slot(tenant), aclosing(self._pieces(tenant, ref, sent)) as pieces:
                        async for piece in pieces:
                            sent += len(piece)
                            # This is a task, because aiohttp cannot write again after a write has been cancelled.
                            writing = asyncio.create_task(writer.write(piece), name="blob upload")
                            await asyncio.wait({writing}, timeout=stall_s)
                            if not writing.done():
                                break
                            writing.result()
                        else:
                            return
                    await writing
                    stall_s *= 2
        finally:
            if writing is not None:
                writing.cancel()


class BlobBody(aiohttp.Payload):
    """An aiohttp request body that streams a blob (a large payload) of `size` bytes.

    `upload` is `ExecutorBlobReader.upload`, with all arguments bound except the last.
    """

    def __init__(self, upload: Callable[[AbstractStreamWriter], Awaitable[None]], size: int) -> None:
        super().__init__(upload)
        self._upload = upload
        self._byte_count = size
        self.writer: AbstractStreamWriter | None = None  # only during an upload

    @property
    def size(self) -> int:
        return self._byte_count

    async def write(self, writer: AbstractStreamWriter) -> None:
        self.writer = writer
        try:
            await self._upload(writer)
        finally:
            self.writer = None

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        raise TypeError("a blob is not held whole")


async def finish_upload(transport: asyncio.Transport, blob: BlobBody | None) -> None:
    """Wait until a request's whole body has been sent, or the receiver has stopped reading it. `blob` is the body, if that is a blob."""
    position, moved_at_s = (0, 0), time.monotonic()
    while not transport.is_closing() and ((writer := blob and blob.writer) or transport.get_write_buffer_size()):
        if position != (position := (writer.output_size if writer else 0, transport.get_write_buffer_size())):
            moved_at_s = time.monotonic()
        elif time.monotonic() > moved_at_s + UNREAD_S:
            return
        await asyncio.sleep(0.01)
