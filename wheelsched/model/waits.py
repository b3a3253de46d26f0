"""What a job stores about its waits, and about the retries that its progress has earned. Since format 9."""

from __future__ import annotations

from typing import Final

import msgspec

TIMED_OUT: Final = b"null"
FROM_NEXT_FAILURE: Final = -1


class Wait(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A name for which a job waits or has waited, or for which it has received a signal."""

    name: str
    began_at_ms: int = 0  # 0 if the job has not reached this wait
    until_ms: int = 0
    value: bytes = b""  # the signal's JSON, `TIMED_OUT`, or empty while the wait is open


class RetryProgress(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How a job's steps, waits and snoozes have extended its retry policy since the last redrive."""

    earned_attempts: int = 0  # the failures before the latest step or wait, which no longer count
    restart_count: int = 0
    period_from_ms: int = 0  # where `retry.for_s` begins: a time, `FROM_NEXT_FAILURE`, or 0 for the first attempt
    snoozed_at_ms: int = 0  # the start of an uncounted snooze that `period_from_ms` does not include yet
