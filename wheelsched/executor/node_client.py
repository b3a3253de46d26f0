"""The executor's client for its node: the Unix socket transport, and claiming callbacks. `core/schemas/executor.py` has the messages."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

import msgspec

from wheelsched.client import AsyncClient, Backoff
from wheelsched.client.access import Access
from wheelsched.client.async_connection import AsyncConnection
from wheelsched.client.async_transport import PooledTransport
from wheelsched.client.calls import decoded
from wheelsched.client.open_claims import new_claim_id
from wheelsched.client.transport import Repeat, Request
from wheelsched.core.errors import OutcomeUnknown, WheelschedError
from wheelsched.core.schemas.executor import CallbackClaimRequest, CallbackForecast, CallbackForecastRequest, ClaimedCallback
from wheelsched.core.urls import NodeEndpoint
from wheelsched.runtime.error_boundary import LogAndSuppressErrors

# How long a claim long-polls. On shutdown the executor lets it finish, because cancelling it could strand jobs that were just claimed.
WAIT_S: Final = 1.0
CONNECTIONS_MAX: Final = 32


class UndecodableCallbackJob(msgspec.Struct, frozen=True):
    """A claimed job that could not be decoded. Its attempt is reported as failed."""

    job_id: str
    lease_token: str


class _Claimed(msgspec.Struct):
    jobs: tuple[ClaimedCallback, ...]


class _ClaimedRaw(msgspec.Struct):
    jobs: tuple[msgspec.Raw, ...]


async def claim_callbacks(
    client: AsyncClient, *, worker: str, jobs_max: int, precise_only: bool = False, wait_s: float = WAIT_S
) -> tuple[ClaimedCallback | UndecodableCallbackJob, ...]:
    """Claim up to `jobs_max` due callbacks. Return an empty tuple if none becomes due within `wait_s`."""
    claim_id = new_claim_id()
    claim = CallbackClaimRequest(jobs_max, wait_s, worker, precise_only or msgspec.UNSET, claim_id)
    try:
        answer = await client.request("POST", "/v1/claims", msgspec.json.encode(claim), repeat=Repeat.NEVER)
    except OutcomeUnknown:
        await client._transport.abandon_claims([claim_id])
        raise
    try:
        return decoded(answer, _Claimed).jobs
    except WheelschedError:
        return tuple(map(_decode_one, decoded(answer, _ClaimedRaw).jobs))


async def wait_forecasts(client: AsyncClient, after: int) -> list[CallbackForecast]:
    """Return the forecasts whose numbers are above `after`. Return an empty list if the node makes none within a second."""
    answer = await client.request("POST", "/v1/batches:forecast", msgspec.json.encode(CallbackForecastRequest(after)), repeat=Repeat.NEVER)
    return msgspec.json.decode(answer, type=list[CallbackForecast])


def _decode_one(raw: msgspec.Raw) -> ClaimedCallback | UndecodableCallbackJob:
    with LogAndSuppressErrors("callback decoding"):
        return decoded(raw, ClaimedCallback)
    return decoded(raw, UndecodableCallbackJob)


class ParentNodeHttpTransport(PooledTransport):
    """An SDK transport that sends requests to the parent node over its Unix socket, or with `token` to its loopback URL."""

    def __init__(self, address: str, token: str = "") -> None:
        # Retry only briefly: the node is on this machine, so it either responds or has exited.
        backoff = Backoff(initial_s=0.05, cap_s=0.5)
        url = address if token else "http://this-node"
        access = Access(token=token or None, environment={})
        super().__init__([url], access=access, timeout_s=10.0, retries=2, backoff=backoff, connections_max=CONNECTIONS_MAX)
        self._path = None if token else address

    async def _connect(self, address: NodeEndpoint, request: Request, began_s: float) -> AsyncConnection:
        if self._path is None:
            return await super()._connect(address, request, began_s)
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(self._connect_s(request)):
            _, connection = await loop.create_unix_connection(partial(AsyncConnection, loop), self._path)
        return connection
