"""What the node and its executor say to each other: a line at the start, then the calls of a worker over a Unix socket.

`POST /v1/claims` without `queues` means callbacks, of all tenants; its jobs are those of any claim with the members below. The other calls
are as they are for everybody, but for two members of a completion (`outcomes.CallReport`). Sinks have two of their own: `batches.py`.
"""

from __future__ import annotations

from typing import Final

import aiohttp
import msgspec

from wheelsched.client import AsyncClient, Backoff
from wheelsched.client.calls import decoded
from wheelsched.client.encoding import encode_json
from wheelsched.client.pooled import PooledTransport
from wheelsched.client.transport import Repeat
from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas.callbacks import OutgoingCall
from wheelsched.runtime.containment import Contained

# A claim that waits is not broken off when the executor stops, so that no job is on its way to nobody.
WAIT_S: Final = 1.0


class ExecutorSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The first line on standard input. `drain_s`: how long calls under way have when the executor is asked to stop."""

    socket: str
    node: str
    max_concurrency: int
    allow_networks: tuple[str, ...] = ()
    proxy: str = ""
    secrets_dir: str = ""
    drain_s: float = 3.0
    version: str = ""
    log_level: str = "info"
    log_format: str = "text"


class ClaimedCallback(OutgoingCall, frozen=True, kw_only=True):
    """A claimed job that is a callback. Instants stay as they were written: they go into headers."""

    job_id: str
    queue: str
    attempt: int
    lease_token: str
    lease_expires_at: str
    fencing_token: int
    fire_at: str
    schedule: str | None = None
    scheduled_for: str | None = None
    traceparent: str | None = None


class UnreadableCallback(msgspec.Struct, frozen=True):
    """A claimed job that could not be decoded. Its attempt is reported as failed."""

    job_id: str
    lease_token: str


class _Claimed(msgspec.Struct):
    jobs: tuple[ClaimedCallback, ...]


class _ClaimedRaw(msgspec.Struct):
    jobs: tuple[msgspec.Raw, ...]


async def claim_callbacks(client: AsyncClient, *, worker: str, jobs_max: int) -> tuple[ClaimedCallback | UnreadableCallback, ...]:
    """Callbacks that are due, with their leases; () where none became due within `WAIT_S`."""
    body = encode_json({"max": jobs_max, "wait_s": WAIT_S, "worker": worker})
    answer = await client.request("POST", "/v1/claims", body, repeat=Repeat.NEVER)
    try:
        return decoded(answer, _Claimed).jobs
    except WheelschedError:
        return tuple(map(_decode_one, decoded(answer, _ClaimedRaw).jobs))


def _decode_one(raw: msgspec.Raw) -> ClaimedCallback | UnreadableCallback:
    with Contained("callback decoding"):
        return decoded(raw, ClaimedCallback)
    return decoded(raw, UnreadableCallback)


class NodeTransport(PooledTransport):
    """Calls to the node that started this process."""

    def __init__(self, path: str) -> None:
        # It is on this machine, or gone.
        super().__init__(["http://node"], timeout_s=10.0, retries=2, backoff=Backoff(initial_s=0.05, cap_s=0.5), connections_max=16)
        self._path = path

    def _connector(self) -> aiohttp.BaseConnector:
        return aiohttp.UnixConnector(self._path, limit=self._connections_max)
