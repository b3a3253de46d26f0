"""Gives tasks to a Celery worker's pool once it has room for them and the node knows that they are starting.

Celery acknowledges an ordinary task when it starts, and does not run it again if the worker dies. The node must know of that before the
task has any effect. Waiting for the node inside the pool would use up the task's time limit, and waiting in the event loop would keep
other tasks' results unread until their limits had passed. So a thread acknowledges the attempt first. An `acks_late` task skips this step.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from wheelsched.celery.execution import Execution
from wheelsched.celery.polling import Inbox


class Starter:
    """Counts the pool's slots itself, because Celery's `semaphore` guards only some pools and gains a slot whenever a process exits."""

    def __init__(self, pool: Any, apply_async: Callable[..., Any], on_skipped: Callable[[Any], None]) -> None:
        self._pool = pool
        self._apply_async = apply_async
        self._on_skipped = on_skipped  # called with each request whose turn came, but which did not start
        self._inbox: Inbox | None = None
        self._waiting: deque[Execution] = deque()
        self._in_slots: set[Execution] = set()
        self._lock = threading.RLock()

    @property
    def slot_count(self) -> int:
        # Before Celery 5.7, a gevent pool's `num_processes` is the number of tasks that it is running.
        return int(self._pool._pool.size if self._pool.is_green else self._pool.num_processes)

    def start(self, inbox: Inbox) -> None:
        """Begin to start tasks, in the thread that drains `inbox`."""
        self._inbox = inbox

    def stop(self) -> None:
        """Return the job of every task that has not been given to the pool."""
        with self._lock:
            unstarted = [*self._waiting, *(each for each in self._in_slots if not each.is_submitted)]
            self._inbox, self._waiting = None, deque()
            # When Celery restarts its consumer, the pool may drop the tasks that it has not accepted, without any callback.
            self._in_slots = {each for each in self._in_slots if each.is_accepted}
        for execution in unstarted:
            execution.give_back()

    def add(self, execution: Execution) -> None:
        with self._lock:
            if self._inbox is not None:
                self._waiting.append(execution)
                self.fill_slots()
                return
        execution.give_back()

    def on_end(self, execution: Execution) -> None:
        with self._lock:
            self._in_slots.discard(execution)
            self.fill_slots()

    def fill_slots(self) -> None:
        with self._lock:
            while self._inbox is not None and self._waiting and len(self._in_slots) < self.slot_count:
                execution = self._waiting.popleft()
                self._in_slots.add(execution)
                execution.prepare(partial(self._on_prepared, self._inbox, execution))

    def _on_prepared(self, inbox: Inbox, execution: Execution, may_start: bool) -> None:
        inbox.put([partial(self._proceed, execution, may_start)])

    def _proceed(self, execution: Execution, may_start: bool) -> bool:
        try:
            if may_start and execution in self._in_slots and self._pool.active:
                execution.submit(self._pool, self._apply_async)
        finally:
            if not execution.is_submitted:
                execution.give_back()
                self._on_skipped(execution.request)
        return True
