"""The rows in which a queue with a strict rate records when it last started a job.

The token bucket lives in memory. So that a restart or failover cannot refill it, each claim from such a queue also writes its time in the
same log entry (from format 2 on). A new bucket is assumed to have been empty at the latest of these times, which never allows too many
jobs.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from wheelsched.model import keys

LAST_START: Final = b"s"  # META family: one row per group and queue


def last_starts_prefix(group: int, tenant: str) -> bytes:
    return b"%b%b%b\0" % (keys.group_prefix(group), LAST_START, tenant.encode())


def last_start_key(group: int, tenant: str, queue: str) -> bytes:
    return last_starts_prefix(group, tenant) + queue.encode()


def encode_last_start(at_ms: int) -> bytes:
    return b"\x01" + at_ms.to_bytes(8, "big")


def latest_start_ms(rows: Iterable[bytes | None]) -> int:
    """Return when a rate-limited queue last started a job, given its encoded last-start rows. Return 0 if all of them are None."""
    return max((int.from_bytes(row[1:9], "big") for row in rows if row is not None), default=0)
