"""The batches of sinks. They have no leases: the node sends again whatever it does not hear a success of."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import msgspec

from wheelsched.client import AsyncClient
from wheelsched.client.transport import Repeat
from wheelsched.contract.targets import OutgoingCall
from wheelsched.core.errors import WheelschedError
from wheelsched.executor.caller import Caller
from wheelsched.executor.outcomes import HttpAnswer, NoAnswer

_AGAIN_S: Final = 0.5
_decode: Final = msgspec.json.Decoder(dict[int, OutgoingCall]).decode


async def send_batches(client: AsyncClient, caller: Caller) -> None:
    """Take, call and report, until cancelled."""

    async def send(number: int, call: OutgoingCall) -> None:
        report = {"number": number, "error": _error(await caller.call(call))}
        with suppress(WheelschedError):
            await client.request("POST", "/v1/batches:report", msgspec.json.encode(report))

    async with asyncio.TaskGroup() as calls:
        while True:
            try:
                taken = _decode(await client.request("POST", "/v1/batches:take", b"{}", repeat=Repeat.NEVER))
            except WheelschedError:  # claims fail as well, and say why
                await asyncio.sleep(_AGAIN_S)
                continue
            for number, call in taken.items():
                calls.create_task(send(number, call), name=f"batch {number}")


def _error(came: HttpAnswer | NoAnswer) -> str:
    if isinstance(came, NoAnswer):
        return f"{came.trouble}: {came.message[:200]}"
    return "" if came.status < 300 else f"http-status: answered {came.status}"
