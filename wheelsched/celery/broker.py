"""The addresses, credentials and options of a broker, read from a kombu connection, and the clients that are made from them."""

from __future__ import annotations

import math
import os
import time
import weakref
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured
from kombu.utils.url import parse_url

from wheelsched.celery import sending
from wheelsched.celery.compatibility import UnsupportedFeature, is_in_task
from wheelsched.client import Backoff, Client
from wheelsched.client.access import Access
from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.client.enqueue_deadline import ENQUEUE_TIMEOUT_S_DEFAULT, EnqueueDeadline, is_outage
from wheelsched.client.transport import Answer, Repeat, is_repeatable
from wheelsched.core.errors import OutcomeUnknown, Unauthenticated, Unavailable
from wheelsched.core.limits import LEASE_S_MAX, LEASE_S_MIN, TIMEOUT_S_MAX
from wheelsched.core.masking import hides_frames

DEFAULT_PORT: Final = 8080
# These errors pass without anyone's help, for example when an election ends.
TEMPORARY: Final = (Unavailable, OutcomeUnknown)
_LEASE_S_DEFAULT: Final = 30.0
_ATTEMPT_S_MIN: Final = 43_200
# Enough tries to outlast a failover. Celery's `task_publish_retry_policy` repeats the whole series.
_RETRIES: Final = 8
_BACKOFF: Final = Backoff(initial_s=0.1, cap_s=1.0)
# How long a request may take without `socket_timeout`. A task waits longer, because it would fail after having done its work.
_REQUEST_S: Final = 10.0
_REQUEST_IN_TASK_S: Final = 300.0
_BRIEF_S, _PATIENT_S = 5.0, 120.0
# Airflow gives a publish one second, in a new process that cannot know which node is silent. This leaves time for a second node.
_FIRST_TRY_S: Final = 0.4
# Redis's timeouts do not count the time that a large message spends in transfer, so ours grow with its size.
_TRANSFER_BYTES_PER_S: Final = 1024 * 1024

# The seconds and the number of retries that each request of the current thread or greenlet gets, whether an outage renews the
# retries for as long as there is time, and for how long the sending of a task waits for a node.
_limits: ContextVar[tuple[float, int, bool, float] | None] = ContextVar("wheelsched_request_limits", default=None)
_transports: weakref.WeakSet[BlockingTransport] = weakref.WeakSet()


class _limited:  # a context manager, and a class because it is entered for every message
    def __init__(self, seconds: float, retries: int, *, outlasts_outage: bool = False, enqueue_s: float = 0.0) -> None:
        self._given = seconds, retries, outlasts_outage, enqueue_s

    def __enter__(self) -> None:
        self._token = _limits.set(self._given)

    def __exit__(self, *_: object) -> None:
        _limits.reset(self._token)


class _LimitedTransport(BlockingTransport):
    """Applies the limits that a `Broker` has set for a block, and under them soon repeats a slow request on another node."""

    async def call(self, method: str, path: str, **options: Any) -> Answer:
        if (limits := _limits.get()) is None:
            return await super().call(method, path, **options)
        seconds, retries, outlasts_outage, enqueue_s = limits
        transfer_s = len(options.get("body") or b"") / _TRANSFER_BYTES_PER_S
        until_s = time.monotonic() + seconds + transfer_s
        options["until_s"], options["retries"] = until_s, retries
        repeat, deadline = options.get("repeat", Repeat.ALWAYS), None
        while True:
            try:
                if self._has_fallback and repeat is Repeat.ALWAYS:
                    options["first_try_s"] = _FIRST_TRY_S + transfer_s
                    if path == "/v1/blobs":  # An upload gets longer, so a small request first finds a node that responds.
                        await super().call("GET", "/v1/session", until_s=until_s, first_try_s=_FIRST_TRY_S, retries=retries)
                return await super().call(method, path, **options)
            except Unauthenticated:  # During a rotation, the new token may reach its file after the old one has been revoked.
                pause_s = self.wait_s(_RETRIES)
                if not outlasts_outage or time.monotonic() + pause_s >= until_s:
                    raise
                await self.pause(pause_s)
                continue
            except TEMPORARY as error:  # A quota is not waited for, because only running tasks may be able to free it.
                if not is_repeatable(error, repeat):
                    raise
                if outlasts_outage and time.monotonic() < until_s:
                    continue
                if not enqueue_s or not is_outage(error) or (began_s := sending.retried_since_s()) is None:
                    raise
                deadline = deadline or EnqueueDeadline(self.outage, enqueue_s, began_s + enqueue_s)
                if (wait_s := deadline.take_pause(error, self.wait_s(_RETRIES))) is None:
                    raise
            await self.pause(wait_s)
            options["until_s"] = until_s = min(time.monotonic() + seconds, deadline.until_s) + transfer_s


@dataclass(frozen=True, slots=True)
class Broker:
    """How to reach a cluster. `request_s` and `connect_s` are the application's timeouts, and `attempt_s` is each job's `timeout_s`."""

    urls: tuple[str, ...]
    token: str | None = field(repr=False)
    token_file: str | None
    tenant: str | None
    ca_file: str | None
    cert_file: str | None
    lease_s: float
    request_s: float | None
    connect_s: float | None
    attempt_s: float

    @classmethod
    @hides_frames
    def of(cls, connection: Any, *, is_secure: bool) -> Broker:
        """Read a kombu connection's URLs and transport options. A URL's password is the token, and its path is the tenant."""
        options = connection.transport_options
        for name in ("global_keyprefix", "queue_name_prefix"):
            if options.get(name):  # Ignoring it would mix up the queues of applications that it keeps apart.
                raise UnsupportedFeature(f"the transport option {name} is not supported; give each application its own tenant instead")
        if connection.ssl and not is_secure:
            raise UnsupportedFeature("broker_use_ssl is not supported; use a wheelscheds:// URL, and the transport option ca_file")
        scheme = "wheelscheds" if is_secure else "wheelsched"
        places = [parse_url(url) for url in connection.alt] or [{"hostname": connection.hostname, "port": connection.port}]
        if other := {place["transport"] for place in places if place.get("transport", scheme) != scheme}:
            raise UnsupportedFeature(f"failover from {scheme}:// to {other.pop()}:// is not supported; give every URL the same scheme")
        lease_s = options.get("lease_s", _LEASE_S_DEFAULT)
        if not isinstance(lease_s, int | float) or not LEASE_S_MIN <= lease_s <= LEASE_S_MAX:
            raise ImproperlyConfigured(f"the transport option lease_s is {lease_s!r}; it must be from {LEASE_S_MIN} to {LEASE_S_MAX}")
        # kombu switches between the URLs after an error. The first one's credentials and tenant apply to all of them.
        first = places[0] if connection.alt else {"password": connection.password, "virtual_host": connection.virtual_host}
        files = {name: os.fspath(options[name]) if options.get(name) else None for name in ("token_file", "ca_file", "cert_file")}
        return cls(
            urls=tuple(_http_url(place["hostname"], place["port"], is_secure) for place in places),
            token=first["password"] or None,
            tenant=(first["virtual_host"] or "").strip("/") or None,
            lease_s=lease_s,
            request_s=_seconds(options, "socket_timeout"),
            connect_s=_seconds(options, "socket_connect_timeout") or _seconds(options, "socket_timeout"),
            attempt_s=min(max(_seconds(options, "visibility_timeout") or 0, _ATTEMPT_S_MIN), TIMEOUT_S_MAX),
            **files,
        )

    @property
    def client(self) -> Client:
        """The client that all threads of this process share."""
        return _shared_client(self)

    @property
    def transport(self) -> BlockingTransport:
        """The transport of `client`, for requests that it has no method for."""
        return _shared_transport(self)

    def within(self, timeout_s: float | None = None) -> AbstractContextManager[None]:
        """Limit each request in the block, with its retries, to `timeout_s` or else to the application's timeout."""
        timeout_s = timeout_s or self.request_s
        if is_in_task():
            return _limited(timeout_s or _REQUEST_IN_TASK_S, _RETRIES, outlasts_outage=True)
        return _limited(timeout_s or _REQUEST_S, _RETRIES, enqueue_s=timeout_s or ENQUEUE_TIMEOUT_S_DEFAULT)

    def connecting(self, timeout_s: float | None) -> AbstractContextManager[None]:
        """Limit the request that checks a new connection. It waits for a node only if a task is being sent."""
        if is_in_task():
            return self.within(self.connect_s)
        return self.briefly(self.connect_s or timeout_s, enqueue_s=self.connect_s or ENQUEUE_TIMEOUT_S_DEFAULT)

    def patiently(self) -> AbstractContextManager[None]:
        """Let each request in the block outlast an overloaded cluster, because a worker cannot go on without it."""
        return _limited(_PATIENT_S, _RETRIES)

    def briefly(self, timeout_s: float | None = None, *, enqueue_s: float = 0.0) -> AbstractContextManager[None]:
        """Let each request in the block go around the nodes once, because it is not worth a wait or its caller will retry."""
        return _limited(timeout_s or _BRIEF_S, len(self.urls) if len(self.urls) > 1 else 0, enqueue_s=enqueue_s)

    def new_client(self, *, timeout_s: float = 30.0, retries: int = _RETRIES) -> Client:
        """Return a client with connections of its own. Closing it interrupts its long poll."""
        return Client(transport=_new_transport(self, timeout_s, retries))


def _seconds(options: dict[str, Any], name: str) -> float | None:
    """Return an option that is a duration, or None if it is unset or zero. Applications often pass on the text of a variable."""
    try:
        seconds = float(options.get(name) or 0)
    except (TypeError, ValueError):
        seconds = math.nan
    if not seconds >= 0:
        raise ImproperlyConfigured(f"the transport option {name} is {options[name]!r}; it must be a positive number of seconds")
    return seconds or None


def _http_url(host: str | None, port: int | None, is_secure: bool) -> str:
    host = f"[{host}]" if host and ":" in host else host or "localhost"
    return f"{'https' if is_secure else 'http'}://{host}:{port or DEFAULT_PORT}"


@lru_cache(maxsize=64)
def _access(broker: Broker) -> Access:
    return Access(
        token=broker.token, token_file=broker.token_file, tenant=broker.tenant, ca_file=broker.ca_file, cert_file=broker.cert_file
    )


def _new_transport(broker: Broker, timeout_s: float = 30.0, retries: int = _RETRIES) -> BlockingTransport:
    transport = _LimitedTransport(broker.urls, timeout_s=timeout_s, retries=retries, backoff=_BACKOFF, access=_access(broker))
    _transports.add(transport)
    return transport


_shared_transport: Final = lru_cache(maxsize=64)(_new_transport)


@lru_cache(maxsize=64)
def _shared_client(broker: Broker) -> Client:
    return Client(transport=broker.transport)


def _close_inherited_connections() -> None:
    """Close a new process's copies of its parent's sockets. A copy would hide from the node that the parent has abandoned a claim."""
    for transport in list(_transports):
        transport.forget_inherited()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_connections)
