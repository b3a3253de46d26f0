"""Delivers one group's events to one sink, from the group's leader. Each batch is retried until it gets a 2xx response.

A failed batch is read again rather than kept, so a sink that is down costs no memory however much waits for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from hashlib import sha256
from http import HTTPStatus
from typing import Final

import msgspec
import structlog

from wheelsched.core.clock import Rng
from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas.callbacks import OutgoingWebhookRequest, decode_target, origin_of
from wheelsched.model.events import EventFilter, Position, SinkCursorRow, SinkRow
from wheelsched.model.signing import host_secret
from wheelsched.runtime.pacer import pace
from wheelsched.scheduler.callbacks.callback_targets import CallbackTargetLimiter
from wheelsched.scheduler.callbacks.target_state import CallbackRouteState
from wheelsched.services.callbacks.signing import SigningKeyService
from wheelsched.services.events.batch_queue import SinkBatchQueue
from wheelsched.services.events.cloudevents import render
from wheelsched.services.events.reader import SLICE_EVENTS, EventFeedReader

log = structlog.get_logger()

TIMEOUT_S: Final = 30.0
# Events are collected for this long, so a sink that keeps up gets one batch per group per interval.
GATHER_S: Final = 0.2
BACKOFF_S_FIRST, BACKOFF_S_MAX = 1.0, 300.0
# All failing sinks share 100 requests a second. A hundred dead sinks, with a batch per group, would otherwise start at 6,000.
_FAILING_GAP_S: Final = 0.01
# A tenant's sinks that are down first queue behind each other. The gap grows with their number, to ten requests a second for a hundred.
_DOWN_GAP_S, _DOWN_GAP_S_MAX = 0.001, 0.1
_DOWN_AFTER_S: Final = 60.0  # a sink counts as down after this long without a success
# The largest body of a batch. A single event is sent whatever its size.
_BATCH_BYTES: Final = 1024 * 1024
# After a 413 a sink's batches stay smaller for this long. Then a full one is tried again, in case the receiver's limit has been raised.
_SMALLER_FOR_S: Final = 600.0
# A longer Retry-After is cut to this, so that a mistaken one does not stop the sink for days.
_RETRY_AFTER_S_MAX: Final = 3_600.0
_MEDIA_TYPE: Final = "application/cloudevents-batch+json"


class SinkRetryThrottle:
    """Limits how often a tenant's sinks (event webhooks) that are down are retried: one at a time, with a pause before each."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._count = 0

    @asynccontextmanager
    async def wait_to_probe(self) -> AsyncIterator[None]:
        self._count += 1
        try:
            async with self._lock:
                await asyncio.sleep(min(self._count * _DOWN_GAP_S, _DOWN_GAP_S_MAX))
                yield
        finally:
            self._count -= 1


@dataclass(slots=True, eq=False)
class EventSinkSenderState:
    """This node's in-memory state of one sink, which is a webhook that receives job events.

    `slots` counts the sink's requests in flight.
    `unproven_slots` is shared by all of the tenant's sinks, and counts requests to those not known to be healthy.
    `is_healthy` says whether the last request succeeded, and is None before the first.
    """

    tenant: str
    name: str
    row: SinkRow
    slots: CallbackRouteState
    unproven_slots: CallbackRouteState
    probes: SinkRetryThrottle
    is_healthy: bool | None = None
    down_from_s: float = 0.0
    paused_until_s: float = 0.0  # by Retry-After, for all groups
    smaller_bytes: int = _BATCH_BYTES  # half of the last batch that was rejected as too large
    smaller_until_s: float = 0.0
    streams: dict[int, SinkGroupDeliveryState] = field(default_factory=dict)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    slot_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def replace(self, row: SinkRow) -> None:
        """Replace the sink's settings with `row`, and wake the deliveries that are waiting to retry.

        Any pause (`Retry-After`) or smaller batch size that the receiving server asked for no longer applies.
        """
        self.changed.set()
        self.row, self.changed = row, asyncio.Event()
        self.paused_until_s = self.smaller_until_s = 0.0


@dataclass(slots=True, eq=False)
class SinkGroupDeliveryState:
    """The state of a stream: the delivery of one group's events to one sink (an event webhook).

    After a batch fails, `error` says why and `failed_count` is the number of events in it. Both are cleared when a retry succeeds.
    `task` is the task that sends the batches, and is None while there is nothing to send.
    """

    sink: EventSinkSenderState
    group: int
    progress: SinkCursorRow
    error: str = ""
    failed_count: int = 0
    task: asyncio.Task[None] | None = None


@dataclass(slots=True)
class _EventBatch:
    end: Position
    events: list[bytes] = field(default_factory=list)
    is_full: bool = False


class SinkSender:
    """Reads events from the feed, and signs and sends them to sinks in batches. A stream is one group's events going to one sink.

    `on_moved(stream, has_sent)` is called when a stream advances in the feed. `has_sent` is False if it only passed over events that the
    sink does not want.
    """

    def __init__(
        self,
        feed: EventFeedReader,
        targets: CallbackTargetLimiter,
        signing: SigningKeyService,
        rng: Rng,
        cluster: str,
        on_moved: Callable[[SinkGroupDeliveryState, bool], None],
    ) -> None:
        self._feed = feed
        self._targets = targets
        self._signing = signing
        self._rng = rng
        self._cluster = cluster
        self._on_moved = on_moved
        self._failing = asyncio.Lock()
        self._reading = asyncio.Lock()
        self.outbox = SinkBatchQueue()

    async def catch_up(self, stream: SinkGroupDeliveryState) -> None:
        """Deliver a group's pending events to a sink in batches, until none are left. Failed batches are retried with backoff."""
        sink, bound_s = stream.sink, BACKOFF_S_FIRST
        while stream.error or self.oldest_waiting_ms(stream) is not None:
            changed = sink.changed
            is_full = await self._send_next(stream)
            if not stream.error:
                bound_s = BACKOFF_S_FIRST
                await asyncio.sleep(0 if is_full else GATHER_S)
                continue
            wait_s, bound_s = self._jitter() * bound_s, min(2 * bound_s, BACKOFF_S_MAX)
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await changed.wait()  # a settings change, such as a corrected URL, ends the backoff
                bound_s, stream.failed_count = BACKOFF_S_FIRST, 0

    def oldest_waiting_ms(self, stream: SinkGroupDeliveryState) -> int | None:
        """Return the time of the oldest event that the stream has not processed, or None if it has caught up."""
        self._skip_trimmed(stream)
        return self._feed.oldest_ms(stream.group, stream.sink.tenant, stream.progress.position)

    def _skip_trimmed(self, stream: SinkGroupDeliveryState) -> None:
        trimmed = self._feed.trimmed(stream.group, stream.sink.tenant)
        if stream.progress.position < trimmed:
            stream.progress, stream.failed_count = SinkCursorRow(trimmed, missed_until_ms=self._feed.time_of(stream.group, trimmed)), 0
            self._on_moved(stream, True)

    async def _send_next(self, stream: SinkGroupDeliveryState) -> bool:
        """Send the next batch of a group's events to a sink. Return True if another batch can be sent at once.

        That is the case if this batch was full, or if the sink rejected it as too large. Any other failure is recorded in `stream.error`.
        """
        sink = stream.sink
        try:
            feed_id = await self._feed.identity()
        except WheelschedError as refusal:
            stream.error = f"{refusal.code}: {refusal.detail}"
            return False
        if sink.row.wanted != EventFilter() and not stream.error:
            # A sink with a filter skips most events, so look for a match before taking a slot.
            first = await self._read(stream, feed_id, 1)
            if not first.events:
                self._move(stream, first.end, has_sent=False)
                return False
        async with self._slot(sink):
            batch = await self._read(stream, feed_id, stream.failed_count or sink.row.batch_max)
            error = await self._post(sink, batch) if batch.events else ""
        if error is None:
            stream.error, stream.failed_count = "", 0
            return True
        stream.error = error
        stream.failed_count = len(batch.events) if stream.error else 0
        if not stream.error:
            self._move(stream, batch.end, has_sent=bool(batch.events))
        return batch.is_full

    @asynccontextmanager
    async def _slot(self, sink: EventSinkSenderState) -> AsyncIterator[None]:
        """Hold a slot for one HTTP request to `sink`, waiting until one is free. Sinks and callbacks share a limited number of slots.

        A sink that is not known to be healthy might hang, and many hanging requests would use up the slots. So such a sink gets only one
        request of its own, which tests whether it responds. Its further requests count against a limit that all such sinks of the tenant
        share.
        """
        async with sink.slot_lock:  # be fair between sinks, however many groups each has waiting
            await _wait_while_paused(sink)
            if sink.is_healthy is False or (sink.is_healthy is None and sink.slots.in_flight):
                is_down = sink.is_healthy is False and asyncio.get_running_loop().time() >= sink.down_from_s
                async with sink.probes.wait_to_probe() if is_down else nullcontext(), self._failing:
                    await asyncio.sleep(_FAILING_GAP_S)
            while True:
                await _wait_while_paused(sink)  # another group may have been told to wait meanwhile
                target = sink.slots if sink.is_healthy or not sink.slots.in_flight else sink.unproven_slots
                if self._targets.acquire_slot(target):
                    break
                await asyncio.sleep(self._jitter())
        try:
            yield
        finally:
            self._targets.release_slot(target)

    async def _read(self, stream: SinkGroupDeliveryState, feed_id: bytes, count: int) -> _EventBatch:
        sink, group = stream.sink, stream.group
        batch, size = _EventBatch(stream.progress.position), 1
        bytes_max = sink.smaller_bytes if asyncio.get_running_loop().time() < sink.smaller_until_s else _BATCH_BYTES
        is_filtering = False  # the last slice had events that the sink does not want, so filling the batch may take a long scan
        while True:
            async with self._reading:  # read one slice per event loop iteration, however many streams there are
                await (pace() if is_filtering else asyncio.sleep(0))
            self._skip_trimmed(stream)
            after = max(batch.end, stream.progress.position)
            found = self._feed.read_here(sink.tenant, {group: after}, sink.row.wanted, min(count - len(batch.events), SLICE_EVENTS))
            if found.events and not batch.events:
                self._move(stream, found.events[0].position_before, has_sent=False)
            for event in found.events:
                rendered = render(event, self._cluster, feed_id)
                size += len(rendered) + 1
                if size > bytes_max and batch.events:
                    batch.end, batch.is_full = event.position_before, True
                    return batch
                batch.events.append(rendered)
            batch.end, batch.is_full = found.reached[group], len(batch.events) == count
            if not found.has_more or batch.is_full:
                return batch
            is_filtering = len(found.events) < SLICE_EVENTS

    async def _post(self, sink: EventSinkSenderState, batch: _EventBatch) -> str | None:
        """Send a batch of events to a sink. Return an empty string if it was delivered, and otherwise the error.

        Return None if the sink rejected the batch as too large (413). The caller then sends the events again in smaller batches.
        """
        try:
            keys = await self._signing.live(sink.tenant)
        except WheelschedError as refusal:
            return f"{refusal.code}: {refusal.detail}"
        target, body = decode_target(sink.row.target), b"[%b]" % b",".join(batch.events)
        call = OutgoingWebhookRequest(
            tenant=sink.tenant,
            target=msgspec.structs.replace(target, headers={"Content-Type": _MEDIA_TYPE} | target.headers),
            timeout_s=TIMEOUT_S,
            # Hash the whole body: receivers drop a repeated key, and the next leader may build a longer batch from the same position.
            idempotency_key="batch_" + sha256(sink.name.encode() + body).hexdigest()[:32],
            signing_secrets=tuple(host_secret(key.key, origin_of(target.url).host) for key in keys),
            payload=msgspec.Raw(body),
        )
        row = sink.row
        error, http_status, retry_after_s = await self.outbox.send(call)
        now_s = asyncio.get_running_loop().time()
        if retry_after_s and sink.row is row:
            sink.paused_until_s = max(sink.paused_until_s, now_s + min(retry_after_s, _RETRY_AFTER_S_MAX))
        if http_status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and len(batch.events) > 1:
            sink.smaller_bytes, sink.smaller_until_s = len(body) // 2, now_s + _SMALLER_FOR_S
            return None
        if error and not any(stream.error for stream in sink.streams.values()):
            log.warning("sink_failing", tenant=sink.tenant, sink=sink.name, error=error)
        sink.is_healthy = not error
        if not error:
            sink.down_from_s = now_s + _DOWN_AFTER_S
        return error

    def _move(self, stream: SinkGroupDeliveryState, position: Position, *, has_sent: bool) -> None:
        if position > stream.progress.position:
            stream.progress = SinkCursorRow(position, stream.progress.missed_until_ms)
            self._on_moved(stream, has_sent)

    def _jitter(self) -> float:
        return self._rng.getrandbits(32) / 2**32


async def _wait_while_paused(sink: EventSinkSenderState) -> None:
    while (left_s := sink.paused_until_s - asyncio.get_running_loop().time()) > 0:
        with suppress(TimeoutError):
            async with asyncio.timeout(left_s + 0.001):  # a timer may fire a fraction early
                await sink.changed.wait()
