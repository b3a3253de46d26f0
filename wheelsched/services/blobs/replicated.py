"""Keeps blobs in the replicated store, for a cluster without `blobs.url`. `model/replicated_blobs.py` describes the rows.

A blob travels one piece at a time, so that no log entry or message between nodes is larger than those of ordinary jobs.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import Final

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import Unavailable
from wheelsched.model import keys
from wheelsched.model.commands import DropBlob, PutBlobPiece
from wheelsched.model.events import name_in
from wheelsched.model.replicated_blobs import PIECE_BYTES, group_of_blob, piece_count, piece_key, size_key, sizes_prefix, total_key
from wheelsched.runtime.bandwidth import BandwidthLimit
from wheelsched.runtime.pacer import pace, paced_writes
from wheelsched.store import Store

# The combined rate of one node's uploads. Every replica writes each byte twice, on the disk that the jobs' fsyncs use.
WRITE_BYTES_PER_S: Final = 8 * 1024 * 1024
_LISTED_AT_ONCE: Final = 500

SIZE: Final[Rpc[int]] = Rpc("blob_size", tuple[int, str, str], int, is_safe=True)
PIECE: Final[Rpc[bytes]] = Rpc("blob_piece", tuple[int, str, str, int], bytes, is_safe=True)
SIZE_KEYS: Final[Rpc[list[bytes]]] = Rpc("blob_size_keys", tuple[int, str, bytes], list[bytes], is_safe=True)


class ReplicatedBlobs:
    """Writes and lists blobs at the leaders of their groups.

    Blobs never change, so a read uses this node's replica, and asks the leader only for what that lacks.
    """

    def __init__(self, store: Store, replicas: MultiRaft, leaders: LeaderRouter) -> None:
        self._store = store
        self._replicas = replicas
        self._leaders = leaders
        self._bandwidth = BandwidthLimit(WRITE_BYTES_PER_S)
        leaders.serve(SIZE, self._size_here)
        leaders.serve(PIECE, self._piece_here)
        leaders.serve(SIZE_KEYS, self._size_keys_here)

    def _group_of(self, tenant: str, ref: str) -> int:
        return group_of_blob(tenant, ref, self._leaders.group_count)

    async def put(self, tenant: str, ref: str, data: bytes) -> None:
        """Store a blob. If this fails midway, the sweep deletes the pieces."""
        group = self._group_of(tenant, ref)
        for index in range(piece_count(len(data))):
            piece = data[index * PIECE_BYTES : (index + 1) * PIECE_BYTES]
            await self._bandwidth.take(len(piece))
            async with paced_writes(tenant):
                await self._leaders.propose([(group, PutBlobPiece(tenant, ref, len(data), index, piece))])

    async def delete(self, tenant: str, ref: str) -> None:
        async with paced_writes():
            await self._leaders.propose([(self._group_of(tenant, ref), DropBlob(tenant, ref))])

    async def size(self, tenant: str, ref: str) -> int:
        """Return a blob's size, or 0 if it is unknown or incomplete."""
        group = self._group_of(tenant, ref)
        return self._local_size(group, tenant, ref) or await self._leaders.ask(group, SIZE, group, tenant, ref)

    async def pieces(self, tenant: str, ref: str, size: int) -> AsyncIterator[bytes]:
        group = self._group_of(tenant, ref)
        for index in range(piece_count(size)):
            piece = self._store.get(keys.META, piece_key(group, tenant, ref, index))
            if not (piece := piece or await self._leaders.ask(group, PIECE, group, tenant, ref, index)):
                raise Unavailable(f"blob {ref} was deleted while it was being read")
            yield piece
            await pace(tenant)

    async def pages(self, tenant: str) -> AsyncIterator[list[tuple[str, str]]]:
        """Yield the (tenant, reference) of each blob, for one tenant or, if `tenant` is empty, for all."""
        for group in range(self._leaders.group_count):
            after = b""
            while found := await self._leaders.ask(group, SIZE_KEYS, group, tenant, after):
                yield [(name_in(key, 0), name_in(key, 1)) for key in found]
                after = found[-1]
                await pace(tenant)

    def stored_bytes(self, groups: Iterable[int], tenant: str) -> int:
        """Return the total size of a tenant's blobs in groups of which this node has a replica."""
        return sum(int.from_bytes(row) for row in self._store.multiget(keys.META, [total_key(group, tenant) for group in groups]) if row)

    async def _size_here(self, group: int, tenant: str, ref: str) -> int:
        await self._replicas.read_barrier(group)
        return self._local_size(group, tenant, ref)

    def _local_size(self, group: int, tenant: str, ref: str) -> int:
        size = int.from_bytes(self._store.get(keys.META, size_key(group, tenant, ref)) or b"")
        return size if size and self._store.get(keys.META, piece_key(group, tenant, ref, piece_count(size) - 1)) else 0

    async def _piece_here(self, group: int, tenant: str, ref: str, index: int) -> bytes:
        await self._replicas.read_barrier(group)
        return self._store.get(keys.META, piece_key(group, tenant, ref, index)) or b""

    async def _size_keys_here(self, group: int, tenant: str, after: bytes) -> list[bytes]:
        await self._replicas.read_barrier(group)
        prefix = sizes_prefix(group, tenant)
        return [key for key, _ in self._store.scan(keys.META, after + b"\0" if after else prefix, keys.prefix_end(prefix), _LISTED_AT_ONCE)]
