"""The rows of the blobs that a cluster keeps in its replicated store. They are in the `meta` family of a data group, from format 4 on.

A blob has a row with its size, and one for each piece. Pieces are stored in order, so a blob is complete once it has its last. Each
tenant also has a row with the total size of its blobs in the group. Sizes and totals are 8-byte integers.
"""

from __future__ import annotations

from typing import Final

from wheelsched.core.ids import PARTITION_COUNT, schedule_partition
from wheelsched.model.keys import group_prefix

# The letters after the group. A restore into more groups relies on sizes sorting before totals.
BLOB_SIZE, BLOB_PIECE, BLOB_TOTAL = b"B", b"C", b"D"
# No larger than a job's payload can be, so that a piece delays its group no more than a create does.
PIECE_BYTES: Final = 128 * 1024


def group_of_blob(tenant: str, ref: str, group_count: int) -> int:
    return schedule_partition(tenant, ref) * group_count // PARTITION_COUNT


def piece_count(size: int) -> int:
    return -(-size // PIECE_BYTES)


def sizes_prefix(group: int, tenant: str) -> bytes:
    """Return the prefix of the size rows of a tenant's blobs, or of all tenants' if `tenant` is empty."""
    return group_prefix(group) + BLOB_SIZE + (tenant.encode() + b"\0" if tenant else b"")


def size_key(group: int, tenant: str, ref: str) -> bytes:
    return b"%b%b\0" % (sizes_prefix(group, tenant), ref.encode())


def piece_key(group: int, tenant: str, ref: str, index: int) -> bytes:
    return b"%b%b%b\0%b\0%04d" % (group_prefix(group), BLOB_PIECE, tenant.encode(), ref.encode(), index)


def total_key(group: int, tenant: str) -> bytes:
    return b"%b%b%b\0" % (group_prefix(group), BLOB_TOTAL, tenant.encode())
