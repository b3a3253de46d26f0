"""Which failure of a list's item holds back the later items of its job key, and with what error. The server and the client share this."""

from __future__ import annotations

from typing import Final

from wheelsched.core.errors import QuotaExceeded, Unavailable, WheelschedError

HELD_BACK: Final = "the job was held back because an earlier one with its job_key failed; send them again in the same order"


def error_of_later_items(result: object) -> WheelschedError | None:
    """Return the error for the later items of a key, given an item's result, or None if they may go ahead.

    Only a temporary failure holds them back, since the caller is expected to send that item again.
    """
    if isinstance(result, QuotaExceeded):
        return None if result.quota == "max_due_per_minute" else result
    if isinstance(result, WheelschedError) and result.status >= 500:
        return Unavailable(HELD_BACK, retry_after_s=1)
    return None
