"""kombu's transport: one connection's broker, routing tables and inbox, and its place in Celery's event loop."""

from __future__ import annotations

import os
import time
from functools import cached_property
from typing import Any, Final

from kombu.common import Broadcast
from kombu.transport import virtual
from kombu.utils.url import as_url, parse_url

from wheelsched import __version__
from wheelsched.celery.broker import DEFAULT_PORT, Broker
from wheelsched.celery.channel import Channel
from wheelsched.celery.compatibility import DRIVER, TRANSPORT_NAMES, check_names, find_application
from wheelsched.celery.polling import Inbox
from wheelsched.celery.publishing import BrokerUnavailable, kombu_errors
from wheelsched.celery.routing import Routing

# The event loop delivers messages for this long before it attends to anything else. The solo pool runs a task during its delivery.
_DELIVERY_S: Final = 0.005
# The transport option that carries a URL's scheme to the clones of a connection.
_SECURE_OPTION: Final = "wheelsched_tls"


class Transport(virtual.Transport):
    """The transport that `broker_transport` names. The SDK's client fails over between nodes, so a consumer never loses its connection."""

    Channel = Channel
    driver_type = driver_name = DRIVER
    default_port = DEFAULT_PORT
    implements = virtual.Transport.implements.extend(asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"}))
    connection_errors = recoverable_connection_errors = (*virtual.Transport.connection_errors, BrokerUnavailable)
    is_secure = False
    can_parse_url = True  # If kombu parsed the URL, it would discard the scheme, and so turn TLS off.

    def __init__(self, client: Any, **options: Any) -> None:
        check_names(TRANSPORT_NAMES)
        super().__init__(client, **options)
        if "://" in (client.hostname or ""):
            _apply_url(client)
        self.inbox = Inbox()
        self._pid = os.getpid()
        self._hub: Any = None
        self._has_application_queues = False

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Rebuild the connection's URL, of which `uri` has only the host."""
        client = self.client
        scheme = "wheelscheds" if _SECURE_OPTION in client.transport_options else "wheelsched"
        parts = client.hostname, client.port, client.userid, client.password, client.virtual_host
        return str(as_url(scheme, *parts, sanitize=not include_password, mask=mask))

    @cached_property
    def broker(self) -> Broker:
        return Broker.of(self.client, is_secure=self.is_secure or _SECURE_OPTION in self.client.transport_options)

    @cached_property
    def app(self) -> Any:
        return find_application(self.client)

    @cached_property
    def routing(self) -> Routing:
        return Routing(self.app, self.client.transport_options)

    def establish_connection(self) -> Any:
        """Check that a node responds and accepts the token, which is what health checks expect of a connection."""
        broker = self.broker
        with kombu_errors(), broker.connecting(self.client.connect_timeout):
            broker.client.request("GET", "/v1/session")
        return super().establish_connection()

    def declare_application_queues(self, channel: Any) -> None:
        """Add the application's `task_queues` to the routing tables. Celery's producer declares at most the queue that it expects."""
        if self.app is not None and not self._has_application_queues:
            for queue in list(self.app.amqp.queues.values()):
                if isinstance(queue, Broadcast) and queue.exchange.type == "fanout":
                    # Publishing needs the binding, but not the subscription that `Channel.queue_bind` would prepare.
                    queue.exchange.declare(channel=channel)
                    self.routing.temporary_queues.add(queue.name)
                    virtual.Channel.queue_bind(channel, queue.name, queue.exchange.name, queue.routing_key)
                else:
                    queue(channel).declare()
            self._has_application_queues = True

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message to its consumer. Raise TimeoutError if none arrives in `timeout` seconds."""
        until_s = None if timeout is None else time.monotonic() + timeout
        while call := self.inbox.take(None if until_s is None else max(until_s - time.monotonic(), 0)):
            if call():
                return
        raise TimeoutError("timed out")

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self.inbox.readable_socket(), self._on_readable)

    def _on_readable(self) -> None:
        until_s = time.monotonic() + _DELIVERY_S
        while time.monotonic() < until_s and (call := self.inbox.take(0)):
            call()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        if self._hub is not None and self._pid == os.getpid():
            hub, self._hub = self._hub, None
            if self.inbox.readable_socket().fileno() in hub.readers:
                hub.remove(self.inbox.readable_socket())
            self.inbox.close()


def _apply_url(connection: Any) -> None:
    """Replace a connection's URL with its parts. Celery shows `hostname` to others, so that must not keep the token."""
    parts = parse_url(connection.hostname)
    connection.hostname = parts.pop("hostname")
    if parts.pop("transport") == "wheelscheds":
        connection.transport_options = {**connection.transport_options, _SECURE_OPTION: True}
    for name, value in parts.items():
        if value is not None:
            setattr(connection, name, value)


class PlainTransport(Transport):
    """The transport for `wheelsched://`."""

    can_parse_url = False


class SecureTransport(PlainTransport):
    """The transport for `wheelscheds://`, which uses TLS."""

    is_secure = True
