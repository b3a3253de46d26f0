"""Manages the sinks of all tenants. Every node learns them from the meta group, and sends the events of the groups that it leads."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

import msgspec
import structlog

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Rng
from wheelsched.model import events, keys
from wheelsched.model.commands import NoteSinkProgress
from wheelsched.model.effects import Effect, JobsChanged, QueueTroubleReported, SinkChanged
from wheelsched.model.events import PROGRESS, SINKS, SinkCursorRow, SinkRow, key_of
from wheelsched.runtime.metrics import Samples
from wheelsched.runtime.pacer import pace
from wheelsched.scheduler.callbacks.target_state import CallbackRouteState
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.services.callbacks.signing import SigningKeyService
from wheelsched.services.events.reader import EventFeedReader
from wheelsched.services.events.sender import GATHER_S, EventSinkSenderState, SinkGroupDeliveryState, SinkRetryThrottle, SinkSender
from wheelsched.store import Store

log = structlog.get_logger()

# Delays before progress is saved to the log: after a batch, and after only filtered events, which cannot cause duplicates.
_SAVE_S, _SAVE_FILTERED_S = 1.0, 60.0
# Each of these slices takes 1 or 2 ms.
_SAVED_AT_ONCE = 250


class SinkHealth(msgspec.Struct, array_like=True):
    """How well deliveries to a sink (an event webhook) are keeping up.

    `oldest_waiting_ms` is the time of the oldest event that has yet to be processed, or 0 if there is none.
    `missed_until_ms` is the time up to which events were deleted before they could be delivered, or 0 if none were.
    `error` says why delivery is currently failing, and is otherwise empty.
    """

    oldest_waiting_ms: int = 0
    missed_until_ms: int = 0
    error: str = ""

    def add(self, other: SinkHealth) -> None:
        self.oldest_waiting_ms = min(filter(None, (self.oldest_waiting_ms, other.oldest_waiting_ms)), default=0)
        self.missed_until_ms = max(self.missed_until_ms, other.missed_until_ms)
        self.error = self.error or other.error


HEALTH: Final[Rpc[dict[str, SinkHealth]]] = Rpc("sink_health", tuple[str, list[str]], dict[str, SinkHealth])


class SinkService:
    """Manages the delivery of events to sinks (event webhooks), for the groups that this node leads.

    Each group's events go to each sink in a separate stream. The service starts a stream when it has events to send, and saves its
    progress.
    """

    def __init__(
        self,
        store: Store,
        feed: EventFeedReader,
        dispatcher: Dispatcher,
        leaders: LeaderRouter,
        signing: SigningKeyService,
        rng: Rng,
        *,
        cluster: str,
    ) -> None:
        self._store = store
        self._feed = feed
        self._dispatcher = dispatcher
        self._leaders = leaders
        self._sender = SinkSender(feed, dispatcher.callbacks.targets, signing, rng, cluster, self._on_moved)
        self.outbox = self._sender.outbox
        self._sinks: dict[str, dict[str, EventSinkSenderState]] = {}  # by tenant and name
        self._pending: dict[tuple[str, int], None] = {}  # (tenant, group) that may have events to send
        self._unsaved: dict[SinkGroupDeliveryState, float] = {}  # when each stream's progress is due to be saved
        self._are_there = asyncio.Event()
        leaders.serve(HEALTH, self._health_here)

    # Reading sinks.

    def of(self, tenant: str) -> dict[str, SinkRow]:
        return {name: sink.row for name, sink in self._sinks.get(tenant, {}).items()}

    def tenants_wanting(self, kind: str) -> list[str]:
        """Return the tenants that have a sink for this type of event."""
        return [
            tenant for tenant, sinks in self._sinks.items() if any(kind in (sink.row.wanted.types or (kind,)) for sink in sinks.values())
        ]

    def oldest_needed_ms(self, tenant: str, group: int) -> int | None:
        """Return the time of the oldest event in a group that one of a tenant's sinks has not processed, or None if there is none.

        Only saved progress counts, because the group's next leader continues from there.
        """
        positions = [self._saved_progress(sink, group).position for sink in self._sinks.get(tenant, {}).values()]
        return self._feed.oldest_ms(group, tenant, min(positions)) if positions else None

    def samples(self) -> Samples:
        sinks = [sink for of_tenant in self._sinks.values() for sink in of_tenant.values()]
        yield "sinks_failing", (), sum(any(stream.error for stream in sink.streams.values()) for sink in sinks)

    async def health(self, tenant: str, names: list[str]) -> dict[str, SinkHealth]:
        """Return the health of the named sinks, merged over all groups that have a reachable leader."""
        found = {name: SinkHealth() for name in names}
        for response in await self._feed.ask_leaders(HEALTH, lambda _groups: (tenant, names)):
            for name, health in response.items():
                found[name].add(health)
        return found

    async def _health_here(self, tenant: str, names: list[str]) -> dict[str, SinkHealth]:
        found = {name: SinkHealth() for name in names}
        for name, health in found.items():
            if (sink := self._sinks.get(tenant, {}).get(name)) is not None:
                for group in self._dispatcher.led:
                    stream = self._stream(sink, group)
                    health.add(SinkHealth(self._sender.oldest_waiting_ms(stream) or 0, stream.progress.missed_until_ms, stream.error))
            await pace(tenant)
        return found

    def cached_rows(self) -> list[Effect]:
        """Return an effect that names each sink in memory."""
        return [SinkChanged(tenant, name) for tenant, sinks in self._sinks.items() for name in sinks]

    def _read_one(self, tenant: str, name: str) -> None:
        data = self._store.get(keys.META, key_of(keys.META_GROUP, SINKS, tenant, name))
        row = None if data is None else events.decode_sink(data)
        sink = self._sinks.get(tenant, {}).get(name)
        if sink is not None and row is not None and row.starts == sink.row.starts:
            sink.replace(row)
            return
        if sink is not None:
            self._remove(sink)
        if row is not None:
            self._add(tenant, name, row)

    def _add(self, tenant: str, name: str, row: SinkRow) -> None:
        sinks = self._sinks.setdefault(tenant, {})
        other = next(iter(sinks.values()), None)
        unproven_slots, probes = (
            (other.unproven_slots, other.probes) if other else (CallbackRouteState(tenant, "", 0, answers=True), SinkRetryThrottle())
        )
        sinks[name] = EventSinkSenderState(tenant, name, row, CallbackRouteState(tenant, name, 0, answers=True), unproven_slots, probes)
        for group in self._dispatcher.led:
            self._on_events(tenant, group)
        self._are_there.set()
        self._dispatcher.callbacks.any_seen.set()  # starts the executor

    def _remove(self, sink: EventSinkSenderState) -> None:
        del self._sinks[sink.tenant][sink.name]
        if not self._sinks[sink.tenant]:
            del self._sinks[sink.tenant]
        for stream in list(sink.streams.values()):
            self._close(stream)
            self._on_moved(stream, True)  # schedules the deletion of its progress row

    # Callbacks from the Raft groups.

    def on_effects(self, group: int, effects: Sequence[Effect]) -> None:
        if not self._sinks and group != keys.META_GROUP:
            return
        for effect in effects:
            if type(effect) is JobsChanged:
                for tenant in {state.tenant for state in effect.afters or effect.befores}:
                    self._on_events(tenant, group)
            elif type(effect) is QueueTroubleReported:
                self._on_events(effect.tenant, group)
            elif type(effect) is SinkChanged:
                self._read_one(effect.tenant, effect.name)

    def _on_events(self, tenant: str, group: int) -> None:
        if tenant in self._sinks:
            self._pending[tenant, group] = None

    def on_lead(self, group: int) -> None:
        for tenant in self._sinks:
            self._on_events(tenant, group)

    def on_follow(self, group: int) -> None:
        for sinks in self._sinks.values():
            for sink in sinks.values():
                if (stream := sink.streams.get(group)) is not None:
                    self._close(stream)
                    self._unsaved.pop(stream, None)

    # Streams.

    async def run(self) -> None:
        """Start delivering to sinks (event webhooks) that have pending events, and save the progress of deliveries, until cancelled."""
        await self._are_there.wait()
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(GATHER_S)
                self._save_progress()
                if not self._dispatcher.on_hold:
                    await self._start_streams(tasks)

    async def _start_streams(self, tasks: asyncio.TaskGroup) -> None:
        pending, self._pending = self._pending, {}
        for tenant, group in pending:
            for name in list(self._sinks.get(tenant, ())):
                sink = self._sinks.get(tenant, {}).get(name)
                if sink is not None and group in self._dispatcher.led and (stream := self._stream(sink, group)).task is None:
                    stream.task = tasks.create_task(self._catch_up(stream), name=f"sink {sink.name} of group {group}")
                await pace()

    async def _catch_up(self, stream: SinkGroupDeliveryState) -> None:
        try:
            await self._sender.catch_up(stream)
        except Exception:
            # This is a bug in the node. Stop only this stream: it keeps its finished task, so it is not started again.
            log.exception("sink_stopped", tenant=stream.sink.tenant, sink=stream.sink.name, group=stream.group)
            stream.error = "internal: the node failed unexpectedly; see its log for the reason"
        else:
            stream.task = None

    def _stream(self, sink: EventSinkSenderState, group: int) -> SinkGroupDeliveryState:
        if group not in sink.streams:
            sink.streams[group] = SinkGroupDeliveryState(sink, group, self._saved_progress(sink, group))
        return sink.streams[group]

    def _saved_progress(self, sink: EventSinkSenderState, group: int) -> SinkCursorRow:
        start = SinkCursorRow(sink.row.starts[group])
        row = self._store.get(keys.META, key_of(group, PROGRESS, sink.tenant, sink.name))
        saved = start if row is None else events.decode_progress(row)
        # Progress before the sink's start position belongs to an earlier sink with the same name.
        return saved if saved.position > start.position else start

    @staticmethod
    def _close(stream: SinkGroupDeliveryState) -> None:
        del stream.sink.streams[stream.group]
        if stream.task is not None:
            stream.task.cancel()

    def _on_moved(self, stream: SinkGroupDeliveryState, has_sent: bool) -> None:
        at_s = asyncio.get_running_loop().time() + (_SAVE_S if has_sent else _SAVE_FILTERED_S)
        self._unsaved[stream] = min(at_s, self._unsaved.get(stream, at_s))

    def _save_progress(self) -> None:
        now_s = asyncio.get_running_loop().time()
        for stream in [stream for stream, at_s in self._unsaved.items() if at_s <= now_s][:_SAVED_AT_ONCE]:
            del self._unsaved[stream]
            sink = stream.sink
            progress = stream.progress if stream.group in sink.streams else None
            self._leaders.propose_later(stream.group, NoteSinkProgress(sink.tenant, sink.name, progress))
