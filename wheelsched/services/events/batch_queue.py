"""The queue of event batches between the sink sender and the executors, which send the HTTP requests and report the results."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count, islice
from typing import Final, NamedTuple

from wheelsched.core.schemas.callbacks import OutgoingWebhookRequest

# Added to a request's own timeout, to allow for an executor's start-up and for its report.
_SLACK_S: Final = 10.0
_TAKEN_MAX: Final = 16


class SinkDeliveryResult(NamedTuple):
    """The result of sending one batch of events to a sink (an event webhook).

    `error` is empty after a 2xx response. `http_status` is 0 if there was no response, and `retry_after_s` is 0 if no delay was requested.
    """

    error: str
    http_status: int = 0
    retry_after_s: float = 0.0


class SinkBatchQueue:
    """Holds batches of events for sinks (event webhooks) until an executor process has sent them and reported the result.

    The queue needs no size limit of its own. Each batch holds one of the node's limited slots for outgoing HTTP requests while it is here.
    Callbacks use the same slots.
    """

    def __init__(self) -> None:
        self._numbers = count()
        self._waiting: dict[int, OutgoingWebhookRequest] = {}
        self._takers: dict[int, object] = {}
        self._results: dict[int, asyncio.Future[SinkDeliveryResult]] = {}
        self._has_waiting = asyncio.Event()

    async def send(self, call: OutgoingWebhookRequest) -> SinkDeliveryResult:
        """Hand a batch to an executor and wait for its report."""
        number = next(self._numbers)
        self._results[number] = asyncio.get_running_loop().create_future()
        self._waiting[number] = call
        self._has_waiting.set()
        try:
            async with asyncio.timeout(call.timeout_s + _SLACK_S):
                return await self._results[number]
        except TimeoutError:
            return SinkDeliveryResult("timeout: the executor did not report in time")
        finally:
            for table in (self._waiting, self._takers, self._results):
                table.pop(number, None)

    async def take(self, taker: object, wait_s: float) -> dict[int, OutgoingWebhookRequest]:
        """Hand waiting HTTP requests to the executor process `taker`, keyed by request number. If there are none, wait up to `wait_s`."""
        if not self._waiting:
            self._has_waiting.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._has_waiting.wait()
        numbers = list(islice(self._waiting, _TAKEN_MAX))
        self._takers.update(dict.fromkeys(numbers, taker))
        return {number: self._waiting.pop(number) for number in numbers}

    def report(self, number: int, error: str, *, http_status: int = 0, retry_after_s: float = 0.0) -> None:
        end = self._results.get(number)
        if end is not None and not end.done():
            end.set_result(SinkDeliveryResult(error, http_status, retry_after_s))

    def on_gone(self, taker: object) -> None:
        """Fail all requests that were assigned to an executor that has exited."""
        for number, whose in self._takers.items():
            if whose is taker:
                self.report(number, "connection: the executor exited during the request")
