"""kombu's channel: publishes messages as jobs or broadcasts, and connects consumers to either."""

from __future__ import annotations

import logging
import os
from functools import partial
from typing import Any, Final

from amqp.protocol import queue_declare_ok_t
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.uuid import uuid
from msgspec import Raw

from wheelsched.celery import groups, messages, revocation
from wheelsched.celery.broker import Broker
from wheelsched.celery.compatibility import UnsupportedFeature
from wheelsched.celery.consumer import Callback, JobConsumer
from wheelsched.celery.events import EventSender
from wheelsched.celery.messages import Envelope, Message
from wheelsched.celery.polling import Subscription, control_subscriptions
from wheelsched.celery.publishing import OutgoingJob, kombu_errors, remember_failure, take_earlier_jobs
from wheelsched.celery.routing import Routing, channel_of, is_control
from wheelsched.core.errors import InvalidRequest, NotFound, PayloadTooLarge, WheelschedError
from wheelsched.core.names import valid_name

log = logging.getLogger("wheelsched.celery")

_WAITING: Final = ("SCHEDULED", "QUEUED", "RETRYING")


class Channel(virtual.Channel):
    """Uses kombu's tables of exchanges and bindings, and replaces its polling and its bookkeeping of unacknowledged messages."""

    Message = Message

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._broker: Broker = connection.broker
        self._routing: Routing = connection.routing
        self._pid = os.getpid()
        self._jobs: JobConsumer | None = None
        self._queues: dict[str, str] = {}  # by consumer tag
        self._subscriptions: dict[str, list[Subscription]] = {}  # by consumer tag
        self._cursors: dict[str, dict[str, str]] = {}  # by queue and exchange: where a subscription will begin
        self._events = EventSender(self._broker)

    @property
    def jobs(self) -> JobConsumer:
        """The consumer of this channel's jobs. It is made on first use, because a producer needs none of its threads."""
        if self._jobs is None:
            order = self.connection.client.transport_options.get("queue_order_strategy")
            self._jobs = JobConsumer(self, self._broker, self.connection.inbox, order)
        return self._jobs

    # Declarations

    def exchange_declare(self, exchange: str | None = None, type: str | None = "direct", **options: Any) -> None:
        if (type or "direct") not in self.exchange_types:
            raise UnsupportedFeature(f"the exchange {exchange!r} has the type {type}; only direct, topic and fanout are supported")
        super().exchange_declare(exchange, type, **options)

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Note a queue's arguments. Only a passive declaration asks the node for the queue's length, which needs the `read` scope."""
        queue = queue or f"amq.gen-{uuid()}"
        if not passive:
            self._routing.declare(queue, options.get("arguments"), is_temporary=bool(options.get("auto_delete")))
        return queue_declare_ok_t(queue, self._size(queue) if passive else 0, 0)

    def queue_bind(self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **options: Any) -> None:
        super().queue_bind(queue, exchange, routing_key, arguments, **options)
        # A reply can arrive before its consumer has started, so a subscription begins at the binding.
        if exchange and self._is_subscriber(queue, exchange) and exchange not in self._cursors.get(queue, ()):
            self._cursors.setdefault(queue, {})[exchange] = self._cursor_now(exchange)

    def _cursor_now(self, exchange: str) -> str:
        with kombu_errors(), self._broker.within():
            return self._broker.client.broadcasts.poll(channel_of(exchange), from_="now").next_cursor

    def _is_subscriber(self, queue: str, exchange: str) -> bool:
        """Return whether a queue gets an exchange's messages as broadcasts. A durable queue on a fanout exchange gets jobs."""
        return self._routing.is_internal(exchange) or (queue in self._routing.temporary_queues and self.typeof(exchange).type == "fanout")

    def _subscribed_exchanges(self, queue: str) -> set[str]:
        return {binding.exchange for binding in self.state.queue_bindings(queue) if self._is_subscriber(queue, binding.exchange)}

    def after_reply_message_received(self, queue: str) -> None:
        self.queue_delete(queue)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any) -> None:
        if not (if_empty and self._size(queue)):
            self._purge(queue)
            self._cursors.pop(queue, None)
            for binding in list(self.state.queue_bindings(queue)):
                self.queue_unbind(queue, binding.exchange, binding.routing_key)
            self.state.queue_bindings_delete(queue)
            self._routing.forget(queue)
            self.connection.client.declared_entities.clear()  # kombu would not declare the queue again otherwise.

    def _size(self, queue: str) -> int:
        with kombu_errors(), self._broker.within():
            try:
                found = self._broker.client.queues.get(valid_name(queue))
            except NotFound:
                return 0
        # Workers declare their queues during a load too, so this cannot fail. An upper bound never makes a full queue look empty.
        statuses = ("QUEUED", "SCHEDULED") if found.is_loading else ("QUEUED",)
        return sum(sum(found.depth.get(status, {}).values()) for status in statuses)

    def _purge(self, queue: str) -> int:
        """Delete a queue's waiting tasks, including delayed ones. Schedules' upcoming runs are left alone."""
        if self._subscribed_exchanges(queue):
            return 0
        jobs = self._broker.client.jobs
        with kombu_errors():
            job_ids = [job.job_id for job in jobs.iterate(queue=valid_name(queue), status=_WAITING, view="basic")]
            # Unlike a list of ids, a filter spares a task that has started meanwhile.
            count = jobs.change_many("cancel", queue=valid_name(queue), status=_WAITING).changed
            if job_ids:
                jobs.change_many("discard", job_ids, finished=True)
        return count

    # Publishing

    def prepare_message(
        self,
        body: Any,
        priority: Any = None,
        content_type: Any = None,
        content_encoding: Any = None,
        headers: Any = None,
        properties: Any = None,
    ) -> Envelope:
        message: Envelope = super().prepare_message(body, priority, content_type, content_encoding, headers, properties)
        if headers is not None:  # kombu replaces empty headers, but their identity shows which tries belong to one task.
            message["headers"] = headers
        return message

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **options: Any) -> None:
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        if self._routing.is_events(exchange):
            self._events.send(channel_of(exchange), messages.to_payload(message))
            return
        with kombu_errors(), self._broker.within(options.get("timeout")):
            if self._routing.is_internal(exchange):
                groups.flush()
                revoked_keys: list[str] = []
                for part in revocation.split(message) if is_control(exchange) else [message]:
                    # A worker must be able to learn of a revocation by the time that it sees the cancellation.
                    revoked_keys += revocation.store(self._broker.client, part) if is_control(exchange) else ()
                    self._broker.client.broadcasts.publish(channel_of(exchange), messages.to_payload(part))
                revocation.cancel_jobs(self._broker.client, revoked_keys)
                return
            queues = self._route(message, exchange, routing_key)
            stored = [queue for queue in queues if not (exchange and self._is_subscriber(queue, exchange))]
            jobs, may_defer = take_earlier_jobs(self._broker, message), message["headers"].get("group") and options.get("timeout") is None
            try:
                for queue in stored:
                    job = jobs[queue] = jobs.get(queue) or self._job_for(queue, message)
                    if not (may_defer and groups.defer(job)):
                        groups.flush()
                        job.create()
                if len(stored) < len(queues) or not queues:
                    groups.flush()
                    self._broker.client.broadcasts.publish(channel_of(exchange), messages.to_payload(message))
            except WheelschedError as error:
                if not isinstance(error, InvalidRequest | PayloadTooLarge):  # After these, the next try may be a corrected message.
                    remember_failure(message, jobs)
                raise

    def _route(self, message: Envelope, exchange: str, routing_key: str) -> list[str]:
        """Return the queues that a message is for. Only a fanout message that is not a task may have none."""
        if not exchange:
            return [routing_key]
        self.connection.declare_application_queues(self)
        queues = sorted(self._lookup(exchange, routing_key))
        if not queues and (self.typeof(exchange).type != "fanout" or messages.task_of(message).name is not None):
            raise UnsupportedFeature(
                f"no queue is bound to the exchange {exchange!r} with the routing key {routing_key!r} in this process. Bindings that only "
                "a consumer declares are not supported; add the queue to the producer's task_queues"
            )
        return queues

    def _job_for(self, queue: str, message: Envelope) -> OutgoingJob:
        self._routing.check_queue(queue)
        return OutgoingJob(self._broker, queue, message, self._routing.priority_of(queue, message["properties"].get("priority")))

    # Consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self.jobs.set_prefetch_count(prefetch_count)

    def basic_consume(self, queue: str, no_ack: bool, callback: Callback, consumer_tag: str, **options: Any) -> None:
        if not (exchanges := self._subscribed_exchanges(queue)):
            self._routing.check_queue(queue)
            self.jobs.consume(queue, callback, no_ack=no_ack)
            self._queues[consumer_tag] = queue
            return
        self._subscriptions[consumer_tag] = []
        for exchange in exchanges:
            cursor = self._cursors.get(queue, {}).pop(exchange, None) or self._cursor_now(exchange)
            deliver = partial(self._deliver_broadcast, consumer_tag, queue, exchange, callback)
            subscription = Subscription(self._broker, channel_of(exchange), cursor, partial(_enqueue, self.connection.inbox, deliver))
            self._subscriptions[consumer_tag].append(subscription)
            if is_control(exchange):
                control_subscriptions.add(subscription)
            subscription.start()

    def _deliver_broadcast(self, consumer_tag: str, queue: str, exchange: str, callback: Callback, payload: Raw) -> bool:
        if consumer_tag not in self._subscriptions:
            return False
        try:
            message = messages.from_payload(payload, self)
        except ValueError as error:
            log.warning("Ignored a broadcast on %s: %s", channel_of(exchange), error)
            return False
        if queue not in self._lookup(exchange, str(message.delivery_info.get("routing_key"))):
            return False
        callback(message)
        return True

    def basic_cancel(self, consumer_tag: str) -> None:
        for subscription in self._subscriptions.pop(consumer_tag, ()):
            subscription.stop()
        if (queue := self._queues.pop(consumer_tag, None)) is not None:
            self.jobs.cancel(queue)

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> messages.Message | None:
        if self._subscribed_exchanges(queue):
            raise UnsupportedFeature(f"basic_get is not supported for the broadcast queue {queue!r}; use a consumer")
        with kombu_errors():
            return self.jobs.get(queue, no_ack=no_ack)

    def basic_ack(self, delivery_tag: str | None, multiple: bool = False) -> None:
        if multiple:
            raise UnsupportedFeature("acknowledging with multiple=True is not supported; acknowledge each message")
        if delivery_tag is not None:
            self.jobs.acknowledge(delivery_tag)

    def basic_reject(self, delivery_tag: str | None, requeue: bool = False) -> None:
        if delivery_tag is not None:
            self.jobs.reject(delivery_tag, requeue=requeue)

    def basic_recover(self, requeue: bool = False) -> None:
        self.jobs.release_waiting()

    def close(self) -> None:
        # A forked process has none of the threads, and must not give away its parent's jobs.
        if not self.closed and self._pid == os.getpid():
            for consumer_tag in list(self._subscriptions):
                self.basic_cancel(consumer_tag)
            if self._jobs is not None:
                self._jobs.close()
            self._events.flush()
        super().close()


def _enqueue(inbox: Any, deliver: Any, payloads: list[Raw]) -> None:
    inbox.put([partial(deliver, payload) for payload in payloads], is_broadcast=True)
