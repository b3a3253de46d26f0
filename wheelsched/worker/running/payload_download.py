"""Downloads a job's blob before its handler starts. If that is not possible for now, the job waits and uses no attempt."""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from wheelsched.client import AsyncClient, ClaimedJob
from wheelsched.core.errors import WheelschedError
from wheelsched.leasing.clock import mono_ms
from wheelsched.leasing.retries import is_temporary_for_read, send_patiently

log = structlog.get_logger("wheelsched.worker")

# A download that fails is repeated only for this long, because it holds a slot that other jobs could use.
RETRY_S: Final = 2.0
# A download ends this long before its attempt would time out, or a quarter of the time left, so that the snooze reaches the node first.
_TIMEOUT_LEAD_S: Final = 5.0


async def download_payload(client: AsyncClient, claimed: ClaimedJob, payload_ref: str, deadline_ms: int | None) -> ClaimedJob | None:
    """Return the job with its blob, or None if it has to be snoozed. Raise an error that waiting would not mend, such as `NotFound`."""
    left_s = None if deadline_ms is None else (deadline_ms - mono_ms()) / 1000
    try:
        async with asyncio.timeout(None if left_s is None else left_s - min(_TIMEOUT_LEAD_S, left_s / 4)):
            return await send_patiently(client, lambda sdk: sdk._fetch_blob(claimed, payload_ref), RETRY_S, is_read=True)
    except TimeoutError:
        why = "the download did not finish within the job's timeout_s"
    except WheelschedError as error:
        if not is_temporary_for_read(error):
            raise
        why = error.detail
    log.warning("payload_unavailable", job_id=claimed.job_id, queue=claimed.queue, error=why)
    return None
