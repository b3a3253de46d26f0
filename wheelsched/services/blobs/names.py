"""The names of blobs in a bucket, a folder or a backup: `DAY/TENANT/REF`."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Collection
from typing import Final

from wheelsched.core.instants import format_instant
from wheelsched.model.blobs import REF, uploaded_at_ms
from wheelsched.store.object_store import ObjectStore

# A name may come from a backup's manifest, so it must not lead out of its folder.
_NAME: Final = re.compile(rf"\d{{4}}-\d\d-\d\d/(?!\.\.?/)[^/]+/{REF.pattern}")


def day_of(at_ms: int) -> str:
    return format_instant(at_ms)[:10]


def blob_name(tenant: str, ref: str) -> str:
    return f"{day_of(uploaded_at_ms(ref) or 0)}/{tenant}/{ref}"


def is_blob(name: str) -> bool:
    """Return whether an object is a blob, and not a marker, a partial upload or somebody else's file."""
    return _NAME.fullmatch(name) is not None


def ref_of(name: str) -> str:
    return name.rpartition("/")[2]


def tenant_of(name: str) -> str:
    return name.split("/")[1]


async def blob_names(objects: ObjectStore, days: Collection[str] | None = None) -> AsyncIterator[str]:
    """Yield the names of the blobs in a store, or of those that were uploaded on `days`."""
    for day in await objects.folders():
        if days is None or day in days:
            async for names in objects.names(day):
                for name in filter(is_blob, names):
                    yield name


async def refs_absent_from(objects: ObjectStore, refs: Collection[str]) -> set[str]:
    """Return those of `refs` that a store does not have. A reference does not give its tenant, so this lists the blobs of their days."""
    absent = set(refs)
    async for name in blob_names(objects, {day_of(uploaded_at_ms(ref) or 0) for ref in refs}):
        absent.discard(ref_of(name))
    return absent
