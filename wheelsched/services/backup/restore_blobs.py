"""Puts a backup's blob files where the restored cluster keeps its blobs: in its data directory, `blobs.url` or its replicated store."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

from wheelsched.model.keys import META
from wheelsched.model.replicated_blobs import PIECE_BYTES, group_of_blob, piece_count, piece_key, size_key, total_key
from wheelsched.services.blobs.names import ref_of, tenant_of
from wheelsched.store import Store
from wheelsched.store.object_store import ObjectStore


async def upload_blobs(folder: Path, names: Sequence[str], url: str) -> None:
    """Copy blobs to `blobs.url`, unless the restore of another node has done so."""
    objects = ObjectStore(url, "blobs.url")
    for name in names:
        if await objects.size(name) is None:
            with (folder / name).open("rb") as file:
                await objects.put(name, file)


def write_blob_rows(store: Store, folder: Path, names: Sequence[str], groups: Collection[int], group_count: int) -> None:
    """Add the blobs that belong in `groups` to their rows. Each takes one write, so an interrupted call can be repeated."""
    for name in names:
        tenant, ref = tenant_of(name), ref_of(name)
        if (group := group_of_blob(tenant, ref, group_count)) not in groups:
            continue
        data = (folder / name).read_bytes()
        rows: dict[bytes, bytes | None] = {
            piece_key(group, tenant, ref, index): data[index * PIECE_BYTES : (index + 1) * PIECE_BYTES]
            for index in range(piece_count(len(data)))
        }
        if store.get(META, size_key(group, tenant, ref)) is None:
            total = int.from_bytes(store.get(META, total_key(group, tenant)) or b"") + len(data)
            rows |= {size_key(group, tenant, ref): len(data).to_bytes(8), total_key(group, tenant): total.to_bytes(8)}
        store.write({META: rows})
