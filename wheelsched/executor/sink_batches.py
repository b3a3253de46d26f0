"""Send batches of events to sinks. Batches have no leases: the node resends any batch that is not reported as successful."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Final

import msgspec

from wheelsched.client import AsyncClient
from wheelsched.client.encoding import decode
from wheelsched.client.transport import Repeat
from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas.callbacks import OutgoingWebhookRequest
from wheelsched.core.schemas.executor import SinkDeliveryReport
from wheelsched.executor.outcomes import INTERNAL_ERROR, CallbackHttpResponse, CallbackTransportFailure, requested_wait_s
from wheelsched.executor.sender import CallbackSender
from wheelsched.runtime.error_boundary import LogAndSuppressErrors

_RETRY_S: Final = 0.5


async def send_batches(client: AsyncClient, caller: CallbackSender) -> None:
    """Deliver events to sinks (URLs that subscribe to them) until cancelled.

    Fetch batches of events from the node, send each batch to its sink, and report the result to the node.
    """

    async def send(number: int, raw: msgspec.Raw) -> None:
        report = _report(number, INTERNAL_ERROR)
        with LogAndSuppressErrors("sink batch"):
            report = _report(number, await caller.call(decode(bytes(raw), OutgoingWebhookRequest)))
        with LogAndSuppressErrors("sink report"), suppress(WheelschedError):
            await client.request("POST", "/v1/batches:report", report)

    async with asyncio.TaskGroup() as calls:
        while True:
            with LogAndSuppressErrors("sink poll"), suppress(WheelschedError):  # claims fail too in this case, and they log the reason
                response = await client.request("POST", "/v1/batches:take", b"{}", repeat=Repeat.NEVER)
                for number, raw in decode(response, dict[int, msgspec.Raw]).items():
                    calls.create_task(send(number, raw), name=f"batch {number}")
                continue
            await asyncio.sleep(_RETRY_S)


def _report(number: int, response: CallbackHttpResponse | CallbackTransportFailure) -> bytes:
    if isinstance(response, CallbackTransportFailure):
        return msgspec.json.encode(SinkDeliveryReport(number, f"{response.trouble}: {response.text[:200]}"))
    error = "" if response.status < 300 else f"http-status: the server returned {response.status}"
    if response.hint:
        error += f"; {response.hint}"
    wait_s = requested_wait_s(response, now_s=time.time()) or 0
    return msgspec.json.encode(SinkDeliveryReport(number, error, response.status, wait_s))
