"""An asyncio event loop with virtual time. When no callback is ready, it jumps to the next timer instead of waiting.

The product's calls to `asyncio.sleep`, `wait_for`, `timeout` and `call_later` therefore need no changes, and a run depends only on its
seed. There are no threads: work for the default executor runs immediately. Sockets are simulated in memory (`virtual_sockets.py`).

Several nodes can share a loop. The context variable `OWNER` holds the number of the node that a task or callback belongs to. `pause` holds
back one node's callbacks and timers, as SIGSTOP does to a process, and `resume` releases them all at once.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import random
import socket
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from tests.harness.virtual_sockets import Listener, Pipe, Ports

# The number of the node that the running code belongs to, or 0 for none.
OWNER: Final[contextvars.ContextVar[int]] = contextvars.ContextVar("owner", default=0)

START_MS: Final = 1_767_413_106_007
# `watch` reports a busy loop after this many iterations without the loop becoming idle.
SPINS_MAX: Final = 20_000
_US: Final = 1_000_000


class NothingLeft(AssertionError):
    """The simulation is deadlocked: no callback is ready and no timer is set."""


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop with virtual time.

    Each busy iteration advances time by a random amount, up to `turn_us` microseconds. With the default of 0, time stands still while any
    callback is ready, so a busy loop that waits for time to pass never ends.
    """

    def __init__(self, rng: random.Random | None = None, *, turn_us: int = 0) -> None:
        super().__init__()
        self._now_us = 0
        self._rng = rng or random.Random(0)
        self._turn_us = turn_us
        self._clock_resolution = 0.5 / _US
        self._ready = self._all_ready = _Ready(self)
        self._selector = _Jumper(self)
        self._held: dict[int, list[asyncio.Handle]] = {}
        self.turn_count = 0
        self._on_rest: Callable[[], None] | None = None
        self._rested_at_turn = 0
        self.failures: list[BaseException] = []  # the exceptions that no task or callback handled
        self.set_exception_handler(_keep)
        self.ports = Ports(self)
        self._connected: dict[socket.socket, int] = {}

    def time(self) -> float:
        return self._now_us / _US

    def time_us(self) -> int:
        """Return the virtual time in whole microseconds."""
        return self._now_us

    # Pausing nodes.

    def pause(self, owner: int) -> None:
        self._held.setdefault(owner, [])

    def resume(self, owner: int) -> None:
        self._all_ready.extend(self._held.pop(owner, ()))

    def is_paused(self, owner: int) -> bool:
        return owner in self._held

    async def watch(self, ms: int, look: Callable[[], object]) -> None:
        """Let `ms` of virtual time pass, and call `look` whenever the loop is idle. Stop early if it returns true or raises."""
        until_us, done = self._now_us + ms * 1_000, self.create_future()

        def on_rest() -> None:
            try:
                if look() or self._now_us >= until_us:
                    done.set_result(None)
            except Exception as error:
                done.set_exception(error)

        timer = self.call_at(until_us / _US, _nothing)
        self._on_rest, self._rested_at_turn = on_rest, self.turn_count
        try:
            await done
        finally:
            self._on_rest = None
            timer.cancel()

    # The methods that `BaseEventLoop` needs.

    def jump(self, timeout: float | None) -> None:
        """Advance time for one iteration. `timeout` is 0 if a callback is ready, or else the time until the next timer, or None."""
        self.turn_count += 1
        if self._on_rest is not None and timeout != 0:
            self._rested_at_turn = self.turn_count
            self._on_rest()
            if self._all_ready:
                return
        assert self._on_rest is None or self.turn_count - self._rested_at_turn != SPINS_MAX, "a_node_rests: somebody spins"
        if timeout is None:
            raise NothingLeft("nobody can run and no timer is set")
        if timeout > 0:
            # Round up, or the loop would keep jumping to just before the timer.
            next_s = self._scheduled[0].when()  # type: ignore[attr-defined]  # no public method returns the timers
            self._now_us = max(self._now_us, math.ceil(next_s * _US - 1e-3))
        elif self._turn_us:
            self._now_us += self._rng.randint(0, self._turn_us)

    def _process_events(self, event_list: list[Any]) -> None:
        pass

    def _write_to_self(self) -> None:
        pass  # there is no other thread to wake the loop

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Call `func` immediately on this thread, because a simulation has no other threads."""
        if executor is not None:
            raise RuntimeError("a simulated node has no threads of its own")
        future: asyncio.Future[Any] = self.create_future()
        running = asyncio._get_running_loop()
        asyncio._set_running_loop(None)  # a worker thread has no running loop, and `func` may rely on that
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        finally:
            asyncio._set_running_loop(running)
        return future

    async def create_server(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Listener:  # type: ignore[override]
        assert not options.get("ssl"), "a simulated connection has no TLS"
        listener = self.ports.listen(protocol_factory, int(port or 0), accepts=options.get("start_serving", True))
        if OWNER.get():
            listener.context = contextvars.copy_context()
        return listener

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> tuple[Pipe, asyncio.BaseProtocol]:
        assert not options.get("ssl"), "a simulated connection has no TLS"
        if (sock := options.get("sock")) is not None:
            port = self._connected.pop(sock)
            sock.close()
        await asyncio.sleep(0)
        return self.ports.connect(protocol_factory, int(port))

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        """Record a socket's target port. aiohttp connects in two steps, and next passes the socket to `create_connection`."""
        await self.ports.wait_reachable(address[1])
        self.ports.check(address[1])
        self._connected[sock] = address[1]


class LoopClock:
    """A machine's clock that follows a virtual or real loop. Its monotonic time runs at `rate`, and `stepped_ms` shifts its wall time."""

    def __init__(self, loop: VirtualLoop | None = None, rate: float = 1.0) -> None:
        followed = loop or asyncio.get_running_loop()
        began_s = followed.time()
        self._time_us = followed.time_us if isinstance(followed, VirtualLoop) else lambda: int((followed.time() - began_s) * _US)
        self._rate = rate
        self.stepped_ms = 0
        self.slept_ms = 0  # shifts the monotonic time, as a suspension does

    def wall_ms(self) -> int:
        return START_MS + self._time_us() // 1_000 + self.stepped_ms

    def mono_ms(self) -> int:
        return int(self._time_us() * self._rate) // 1_000 + self.slept_ms

    async def sleep_until(self, mono_ms: int) -> None:
        while (left := mono_ms - self.mono_ms()) > 0:  # noqa: ASYNC110  # no event signals the passing of time
            await asyncio.sleep(left / self._rate / 1_000)


def running_loop() -> VirtualLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop), "mark the test virtual_time"
    return loop


class _Ready(deque[asyncio.Handle]):
    """The loop's queue of ready callbacks. It sets aside those of paused nodes."""

    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop
        self._nothing = asyncio.Handle(_nothing, (), loop)

    def popleft(self) -> asyncio.Handle:
        handle = super().popleft()
        held = self._loop._held
        if held:
            owner = handle._context.get(OWNER, 0)  # type: ignore[attr-defined]  # only its context identifies a handle's node
            if owner in held:
                held[owner].append(handle)
                return self._nothing
        return handle


class _Jumper:
    """Replaces the loop's selector. It has no file descriptors, and advances virtual time instead of waiting."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop

    def select(self, timeout: float | None) -> list[Any]:
        self._loop.jump(timeout)
        return []


def _nothing() -> None:
    pass


def _keep(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    error = context.get("exception")
    assert isinstance(loop, VirtualLoop)
    loop.failures.append(error if isinstance(error, BaseException) else RuntimeError(context.get("message", "?")))
