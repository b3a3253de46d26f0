"""Resolves names, gets OAuth tokens and opens HTTPS connections shortly before a crowd of precise callbacks is due.

No callback is sent, and a failure uses no attempt and trips no circuit breaker. Receivers close silent connections, so they are opened
as late as an even pace allows, and those of impatient hosts last. The plan is made afresh in every round from what the pool holds, so a
connection that has been closed is replaced.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from aiohttp.client_reqrep import ConnectionKey

from wheelsched.client import AsyncClient
from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas.executor import CallbackForecast, ExpectedCall
from wheelsched.executor.connections.connection_limits import BoundedResponseHandler
from wheelsched.executor.destinations import destination_of
from wheelsched.executor.node_client import wait_forecasts
from wheelsched.executor.sender import CallbackSender
from wheelsched.runtime.error_boundary import LogAndSuppressErrors

# The time planned for each connection, and the time by which the last should have begun before the crowd is due.
_CONNECTION_S, _MARGIN_S = 0.012, 1.0
# The limits on the time planned for a whole crowd. The first leaves room for a busy machine, yet suits hosts that wait five seconds.
_SPREAD_S_MIN, _SPREAD_S_MAX = 3.0, 9.0
# A round begins at most this many connections, a few in each step, so that the calls that are due meanwhile are not delayed.
_ROUND_S, _STEPS, _ROUND_MAX = 0.25, 25, 150
# The executor opens its extra claims this long before the crowd is due. It begins no round after that.
_NEAR_S: Final = 0.35
# A connection that no call has used this long after the crowd is closed.
UNUSED_S = 3.0
# A connection is opened only if the crowd is due within this share of the time that its host is known to wait.
_PATIENCE_SHARE: Final = 0.8
_TRIES_MAX: Final = 2
_RETRY_S: Final = 0.5


@dataclass(slots=True)
class _Preparation:
    """The state of the work for one crowd. Connections are counted by their key in the pool, which tenants may share."""

    forecast: CallbackForecast
    due_s: float  # monotonic
    keys: dict[ExpectedCall, ConnectionKey | None] = field(default_factory=dict)  # computed once for each forecast
    tries: Counter[Hashable] = field(default_factory=Counter)
    opening: Counter[Hashable] = field(default_factory=Counter)
    settled: set[ExpectedCall] = field(default_factory=set)  # these have failed, or needed only a lookup
    opened: list[BoundedResponseHandler] = field(default_factory=list)


class ConnectAhead:
    """Prepares for the crowds that the node forecasts.

    `on_near(call_count, until_s)` is called just before each is due, with the monotonic time of its last job.
    """

    def __init__(self, sender: CallbackSender, on_near: Callable[[int, float], None]) -> None:
        self._sender = sender
        self._on_near = on_near
        self._preparations: dict[int, _Preparation] = {}  # by Unix second

    async def run(self, client: AsyncClient) -> None:
        number = 0
        async with asyncio.TaskGroup() as tasks:
            while True:
                with LogAndSuppressErrors("forecast poll"), suppress(WheelschedError):  # claims fail too, and they log the reason
                    for forecast in await wait_forecasts(client, number):
                        number = max(number, forecast.number)
                        tasks.create_task(self.prepare(forecast), name="connect ahead")
                        tasks.create_task(self._fetch_tokens(forecast), name="tokens ahead")
                    continue
                await asyncio.sleep(_RETRY_S)

    async def _fetch_tokens(self, forecast: CallbackForecast) -> None:
        """Get the OAuth tokens that a crowd needs, even for hosts that have enough connections."""
        due_s = time.monotonic() + forecast.due_in_s
        with LogAndSuppressErrors("tokens ahead"):
            keys = {(call.tenant, destination_of(call.url).host, call.secret): None for call in forecast.calls if call.secret}
            for key in keys:
                if (left_s := due_s - time.monotonic()) < _NEAR_S:
                    return
                self._sender.fetch_token_ahead(key, left_s + forecast.length_s + _MARGIN_S)
                await asyncio.sleep(_ROUND_S / _ROUND_MAX)

    async def prepare(self, forecast: CallbackForecast) -> None:
        """Prepare for a crowd, and clean up after it. If that is under way already, only update its forecast."""
        due_s = time.monotonic() + forecast.due_in_s
        if (work := self._preparations.get(forecast.second)) is not None:
            work.forecast, work.due_s, work.keys = forecast, due_s, {}
            return
        work = self._preparations[forecast.second] = _Preparation(forecast, due_s)
        with LogAndSuppressErrors("connect ahead"):
            async with asyncio.TaskGroup() as tasks:
                while time.monotonic() < work.due_s - _NEAR_S:
                    await self._run_round(work, tasks)
                self._on_near(work.forecast.call_count, work.due_s + work.forecast.length_s)
        del self._preparations[forecast.second]
        await asyncio.sleep(work.due_s + work.forecast.length_s + UNUSED_S - time.monotonic())
        for handler in work.opened:
            if handler.unused_since_s is not None:
                handler.close()

    async def _run_round(self, work: _Preparation, tasks: asyncio.TaskGroup) -> None:
        began_s = time.monotonic()
        chosen = self._choose(work, work.due_s - began_s)
        size = math.ceil(len(chosen) / _STEPS) or 1
        for start in range(0, len(chosen), size):
            for call, key in chosen[start : start + size]:
                work.tries[key] += 1
                work.opening[key] += 1
                tasks.create_task(self._open(work, call, key), name="connection ahead")
            await asyncio.sleep(max(began_s + _ROUND_S * (start + size) / (size * _STEPS) - time.monotonic(), 0.001))
            if time.monotonic() >= work.due_s - _NEAR_S:
                return
        await asyncio.sleep(min(began_s + _ROUND_S, work.due_s - _NEAR_S) + 0.001 - time.monotonic())

    def _choose(self, work: _Preparation, left_s: float) -> list[tuple[ExpectedCall, Hashable]]:
        """Return the calls that lack a connection and cannot wait for a later round, with their keys. None stands for a mere lookup."""
        call_count = len(work.forecast.calls)
        spread_s = min(max(call_count * _CONNECTION_S, _SPREAD_S_MIN), _SPREAD_S_MAX)
        later_count = max(int(call_count * (left_s - _ROUND_S - _MARGIN_S) / spread_s), 0)
        if call_count <= later_count:
            return []
        work.keys = work.keys or {call: self._sender.key_ahead(call) for call in set(work.forecast.calls)}
        pool, keys = self._sender.pool, {call: key for call, key in work.keys.items() if call not in work.settled}
        wanted, spare = Counter(map(keys.get, work.forecast.calls)), dict[Hashable, int]()
        missing: list[tuple[float, ExpectedCall, Hashable]] = []
        for call in work.forecast.calls:
            if call not in keys:
                continue
            if (key := keys[call]) is None:
                del keys[call]
                missing.append((math.inf, call, None))
                continue
            if key not in spare:
                spare[key] = pool.idle_count(key, work.due_s + work.forecast.length_s) + work.opening[key]
            spare[key] -= 1
            if 0 < -spare[key] <= _TRIES_MAX * wanted[key] - work.tries[key]:
                missing.append((pool.habits.patience_s(key), call, key))
        missing.sort(key=lambda item: -item[0])  # the sort is stable, so tenants still take turns
        count = min(max(len(missing) - later_count, 0), _ROUND_MAX)
        return [(call, key) for patience_s, call, key in missing[:count] if left_s < patience_s * _PATIENCE_SHARE]

    async def _open(self, work: _Preparation, call: ExpectedCall, key: Hashable) -> None:
        if key is None:
            work.settled.add(call)
        if (handler := await self._sender.connect_ahead(call, work.due_s - time.monotonic())) is None:
            work.settled.add(call)
        else:
            work.opened.append(handler)
        work.opening[key] -= 1
