"""Decides whether a message becomes jobs or a broadcast, and with which priority.

Exchanges and bindings exist only in each process, as with kombu's other virtual transports. The producer therefore does the routing, with
the bindings that it has declared and those of its application's `task_queues`. A task that matches none is an error.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured

from wheelsched.celery.compatibility import UnsupportedFeature
from wheelsched.core.names import valid_name
from wheelsched.core.schemas.enums import PriorityName

RPC_BACKEND: Final = "the rpc:// result backend is not supported; keep results in Redis or a database"
_EVENTS: Final = "celeryev"
# With these RabbitMQ drops or moves messages, so an application that sets one relies on it.
_UNSUPPORTED_ARGUMENTS: Final = (
    "x-message-ttl",
    "x-max-length",
    "x-max-length-bytes",
    "x-dead-letter-exchange",
    "x-single-active-consumer",
)
_REDIS_PRIORITY_MAX: Final = 9
_MOST_URGENT_FIRST: Final[tuple[PriorityName, ...]] = ("critical", "default", "bulk")
_is_uuid: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}").fullmatch


def channel_of(exchange: str) -> str:
    """Return the broadcast channel of an exchange. The common prefix lets a restricted token cover them all with `celery.*`."""
    return valid_name(exchange, prefix="celery.")


def is_control(exchange: str) -> bool:
    """Return whether an exchange carries remote control commands."""
    return exchange.endswith(".pidbox") and not exchange.startswith("reply.")


class Routing:
    """What one connection knows about its queues. `app` is its Celery application, or None."""

    def __init__(self, app: Any, options: Mapping[str, Any]) -> None:
        self._event_exchanges = {_EVENTS, app.conf.event_exchange if app else _EVENTS}
        self._arguments: dict[str, Mapping[str, Any]] = {}
        self._default_queue_type = app and app.conf.get("task_default_queue_type")
        self._order = options.get("priority_order")
        if self._order not in (None, "redis", "rabbitmq"):
            raise ImproperlyConfigured(f'the transport option priority_order is {self._order!r}; it must be "redis" or "rabbitmq"')
        self._default_priority = options.get("default_priority", (app and app.conf.task_default_priority) or None)
        if not isinstance(self._default_priority, int | None):
            raise ImproperlyConfigured(f"the default priority is {self._default_priority!r}; it must be an integer")
        self.temporary_queues: set[str] = set()

    def is_events(self, exchange: str) -> bool:
        return exchange in self._event_exchanges

    def is_internal(self, exchange: str) -> bool:
        """Return whether an exchange carries Celery's events, commands or replies, which are never stored."""
        return exchange.endswith(".pidbox") or self.is_events(exchange)

    def declare(self, queue: str, arguments: Mapping[str, Any] | None, *, is_temporary: bool) -> None:
        if is_temporary and _is_uuid(queue):
            raise UnsupportedFeature(RPC_BACKEND)
        if is_temporary:
            self.temporary_queues.add(queue)
        if arguments:
            self._arguments[queue] = arguments

    def forget(self, queue: str) -> None:
        self.temporary_queues.discard(queue)
        self._arguments.pop(queue, None)

    def check_queue(self, queue: str) -> None:
        """Raise `UnsupportedFeature` if a queue of jobs was declared with an argument that would have no effect."""
        for name in self._arguments.get(queue, ()):
            if name in _UNSUPPORTED_ARGUMENTS:
                raise UnsupportedFeature(f"the queue {queue!r} has the argument {name}, which wheelsched does not support; remove it")

    def priority_of(self, queue: str, priority: Any) -> PriorityName:
        """Return the class of a priority: its side of the application's default or, if there is none, its third of the range.

        Low numbers are urgent with Redis, and high numbers with RabbitMQ, which a quorum queue or `x-max-priority` implies.
        """
        try:
            number = int(priority)
        except (TypeError, ValueError):
            return "default"
        arguments = self._arguments.get(queue, {})
        highest = arguments.get("x-max-priority")
        if self._default_priority is None:
            band = min(max(3 * number // (int(highest or _REDIS_PRIORITY_MAX) + 1), 0), 2)
        else:
            band = (number >= self._default_priority) + (number > self._default_priority)
        is_quorum = arguments.get("x-queue-type", self._default_queue_type) == "quorum"
        order = self._order or ("rabbitmq" if is_quorum or highest is not None else "redis")
        return _MOST_URGENT_FIRST[band if order == "redis" else 2 - band]
