"""The threads that long-poll for jobs and broadcasts, and the inbox through which they pass messages to the connection's own thread."""

from __future__ import annotations

import logging
import socket
import sys
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import Raw

from wheelsched.celery.broker import Broker
from wheelsched.client import ClaimedJob
from wheelsched.client.transport import RETRY_AFTER_S_MAX
from wheelsched.core.errors import WheelschedError
from wheelsched.leasing.clock import mono_ms

log = logging.getLogger("wheelsched.celery")

# Shorter than the idle timeout of most proxies.
_WAIT_S: Final = 20.0
_CATCH_UP_S: Final = 2.0

Call = Callable[[], bool | None]  # returns True if it has delivered a message


class Inbox:
    """Calls that are waiting for `drain_events`. Broadcasts go before jobs, so that a backlog does not delay remote control."""

    def __init__(self) -> None:
        self._broadcasts: deque[Call] = deque()
        self._jobs: deque[Call] = deque()
        self._changed = threading.Condition()
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        self._is_signalled = False

    def readable_socket(self) -> socket.socket:
        """Return a socket that is readable while the inbox has calls, for Celery's event loop."""
        with self._changed:
            if self._sockets is None:
                self._sockets = socket.socketpair()
                self._update_socket()
            return self._sockets[0]

    def put(self, calls: Sequence[Call], *, is_broadcast: bool = False) -> None:
        with self._changed:
            (self._broadcasts if is_broadcast else self._jobs).extend(calls)
            self._update_socket()
            self._changed.notify()

    def take(self, timeout_s: float | None) -> Call | None:
        """Remove and return the next call, or None if none arrives in time."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._broadcasts or self._jobs, timeout_s):
                return None
            call = (self._broadcasts or self._jobs).popleft()
            self._update_socket()
            return call

    def _update_socket(self) -> None:
        if self._sockets is not None and self._is_signalled != bool(self._broadcasts or self._jobs):
            self._is_signalled = not self._is_signalled
            if self._is_signalled:
                self._sockets[1].send(b"!")
            else:
                self._sockets[0].recv(1)

    def close(self) -> None:
        with self._changed:
            sockets, self._sockets = self._sockets or (), None
        for each in sockets:
            each.close()


def call_outside_hub(call: Callable[[], object]) -> None:
    """Make a call that waits for a request. Under gevent, a cold shutdown runs in the hub, which cannot wait, so it gets a greenlet."""
    gevent = sys.modules.get("gevent")
    if gevent is not None and isinstance(gevent.getcurrent(), gevent.hub.Hub):
        gevent.spawn(call)
    else:
        call()


class Poller(ABC):
    """A thread that repeats a request until it is stopped, and outlasts any outage."""

    def __init__(self, broker: Broker, name: str) -> None:
        self._broker = broker
        self._client = broker.new_client(retries=len(broker.urls) - 1)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"wheelsched {name}", daemon=True)
        self._name = name

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Interrupt the current request. The node takes back any jobs that it has just sent to an interrupted claim."""
        self._stopped.set()
        call_outside_hub(self._client.close)

    @abstractmethod
    def _poll(self) -> None: ...

    def _run(self) -> None:
        failures = 0
        while not self._stopped.is_set():
            try:
                self._poll()
            except Exception as error:
                if self._stopped.is_set():
                    return
                failures += 1
                if failures % 60 == 1:
                    is_bug = not isinstance(error, WheelschedError)
                    log.warning("Cannot get %s from wheelsched, and will keep trying: %s", self._name, error, exc_info=is_bug)
                asked_s = (error.retry_after_s or 0.0) if isinstance(error, WheelschedError) else 0.0
                self._stopped.wait(max(min(0.1 * failures, 1.0), min(asked_s, RETRY_AFTER_S_MAX)))
            else:
                if failures:
                    log.info("Getting %s from wheelsched again", self._name)
                failures = 0


class Periodic(Poller):
    """Calls `read` at once, and then at an interval."""

    def __init__(self, broker: Broker, name: str, read: Callable[[], None], interval_s: float) -> None:
        super().__init__(broker, name)
        self._read = read
        self._interval_s = interval_s

    def _poll(self) -> None:
        self._read()
        self._stopped.wait(self._interval_s)


class Claim(NamedTuple):
    """The response to a claim for up to `jobs_max` jobs, which was sent at `sent_at_ms` on the clock for leases."""

    sent_at_ms: int
    jobs_max: int
    jobs: Sequence[ClaimedJob]


class Claimer(Poller):
    """Claims jobs from all of a channel's queues with one long poll.

    `wait_for_room` returns how many jobs the channel can take, which may be 0 after a short wait. Unless `is_ordered` is true, the
    queues take turns at being first.
    """

    def __init__(
        self,
        broker: Broker,
        queues: Sequence[str],
        *,
        is_ordered: bool,
        worker: str,
        wait_for_room: Callable[[], int],
        on_jobs: Callable[[Claim], None],
    ) -> None:
        super().__init__(broker, "tasks")
        self._queues = deque(queues)
        self._is_ordered = is_ordered
        self._worker = worker
        self._wait_for_room = wait_for_room
        self._on_jobs = on_jobs

    def _poll(self) -> None:
        if room := self._wait_for_room():
            queues, lease_s, sent_at_ms = list(self._queues), self._broker.lease_s, mono_ms()
            # With `slots`, the node knows that this is a worker, and returns no 503 while it loads a backlog. 0 means an unknown number.
            jobs = self._client.claim(
                queues, jobs_max=room, lease_s=lease_s, wait_s=_WAIT_S, worker=self._worker, fetch_blobs=False, slots=0
            )
            self._on_jobs(Claim(sent_at_ms, room, jobs))
            self._queues.rotate(0 if self._is_ordered else -1)


class Subscription(Poller):
    """Receives the broadcasts on one channel that follow `cursor`."""

    def __init__(self, broker: Broker, channel: str, cursor: str, on_payloads: Callable[[list[Raw]], None]) -> None:
        super().__init__(broker, f"broadcasts on {channel}")
        self.channel = channel
        self._cursor = cursor
        self._on_payloads = on_payloads
        self._advanced = threading.Condition()

    def _poll(self) -> None:
        page = self._client.broadcasts.poll(self.channel, cursor=self._cursor, wait_s=_WAIT_S)
        if page.missed:
            log.info("Some broadcasts on %s may have been missed, because they expired or a node was restarted", self.channel)
        self._on_payloads([message.payload_raw for message in page.messages])
        with self._advanced:
            self._cursor = page.next_cursor
            self._advanced.notify_all()

    def catch_up(self) -> None:
        """Wait a limited time until everything that was published before this call is in the inbox."""
        until_s = time.monotonic() + _CATCH_UP_S
        with suppress(WheelschedError), self._broker.briefly():
            while not self._stopped.is_set() and (left_s := until_s - time.monotonic()) > 0:
                cursor = self._cursor
                if not self._broker.client.broadcasts.poll(self.channel, cursor=cursor, limit=1).messages:
                    return
                with self._advanced:
                    if self._cursor == cursor:
                        self._advanced.wait(left_s)


# The subscriptions to remote control in this process. Under gevent, they belong to another connection than the tasks do.
control_subscriptions: weakref.WeakSet[Subscription] = weakref.WeakSet()
