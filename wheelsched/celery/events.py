"""Sends Celery's events from a thread. If a worker's event loop waited for a silent node, finished tasks would exceed their time limits."""

from __future__ import annotations

import logging
import os
import threading
from collections import deque
from contextlib import suppress
from typing import Final

from wheelsched.celery.broker import Broker
from wheelsched.core.errors import WheelschedError
from wheelsched.core.limits import BROADCAST_BYTES_MAX

log = logging.getLogger("wheelsched.celery")

_WAITING_MAX: Final = 10_000
_FLUSH_S: Final = 5.0


class EventSender:
    """Sends one channel's events in order, and drops those that no node accepts. Its thread runs only while there are events."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._is_failing = False
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._waiting: deque[tuple[str, bytes]] = deque(maxlen=_WAITING_MAX)
        self._changed = threading.Condition()
        self._is_sending = False

    def send(self, channel: str, payload: bytes) -> None:
        if len(payload) > BROADCAST_BYTES_MAX:  # The node would reject its whole batch.
            log.warning("An event of %d bytes was dropped, because the limit is %d", len(payload), BROADCAST_BYTES_MAX)
            return
        if self._pid != os.getpid():
            self._reset()
        with self._changed, suppress(RuntimeError):  # No thread can start while Python exits.
            self._waiting.append((channel, payload))
            if not self._is_sending:
                threading.Thread(target=self._send_waiting, name="wheelsched events", daemon=False).start()
                self._is_sending = True

    def flush(self) -> None:
        """Wait a limited time until every event so far has been sent."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_sending, _FLUSH_S)

    def _take_waiting(self) -> list[tuple[str, bytes]]:
        with self._changed:
            events = list(self._waiting)
            self._waiting.clear()
            self._is_sending = bool(events)
            self._changed.notify_all()
            return events

    def _send_waiting(self) -> None:
        while events := self._take_waiting():
            try:
                with self._broker.briefly():
                    self._broker.client.broadcasts.publish_many(events)
            except WheelschedError as error:
                if not self._is_failing:
                    log.warning("Celery's events are dropped until wheelsched accepts them again: %s", error.detail)
                self._is_failing = True
            else:
                self._is_failing = False
