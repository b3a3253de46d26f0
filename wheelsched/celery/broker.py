"""The addresses, credentials and options of a broker, read from a kombu connection, and the clients that are made from them."""

from __future__ import annotations

import os
import weakref
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured
from kombu.utils.url import parse_url

from wheelsched.celery.compatibility import UnsupportedFeature
from wheelsched.client import Backoff, Client
from wheelsched.client.access import Access
from wheelsched.client.blocking import BlockingTransport
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.limits import LEASE_S_MAX, LEASE_S_MIN

DEFAULT_PORT: Final = 8080
# These errors pass without anyone's help, for example when an election ends.
TEMPORARY: Final = (Unavailable, OutcomeUnknown)
_LEASE_S_DEFAULT: Final = 30.0
# Enough tries to outlast a failover. Celery's `task_publish_retry_policy` repeats the whole series.
_RETRIES: Final = 8
_BACKOFF: Final = Backoff(initial_s=0.1, cap_s=1.0)

_transports: weakref.WeakSet[BlockingTransport] = weakref.WeakSet()


@dataclass(frozen=True, slots=True)
class Broker:
    """How to reach a cluster. It is sent to pool processes, so it holds only plain values."""

    urls: tuple[str, ...]
    token: str | None = field(repr=False)
    token_file: str | None
    tenant: str | None
    ca_file: str | None
    cert_file: str | None
    lease_s: float

    @classmethod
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
            **files,
        )

    @property
    def client(self) -> Client:
        """The client that all threads of this process share."""
        return _shared_client(self, 30.0, _RETRIES)

    @property
    def quick_client(self) -> Client:
        """A shared client that tries each node once, for requests that are not worth a wait."""
        return _shared_client(self, 5.0, len(self.urls) - 1)

    def new_client(self, *, timeout_s: float = 30.0, retries: int = _RETRIES) -> Client:
        """Return a client with connections of its own. Closing it interrupts its long poll."""
        transport = BlockingTransport(self.urls, timeout_s=timeout_s, retries=retries, backoff=_BACKOFF, access=_access(self))
        _transports.add(transport)
        return Client(transport=transport)


def _http_url(host: str | None, port: int | None, is_secure: bool) -> str:
    host = f"[{host}]" if host and ":" in host else host or "localhost"
    return f"{'https' if is_secure else 'http'}://{host}:{port or DEFAULT_PORT}"


@lru_cache(maxsize=64)
def _access(broker: Broker) -> Access:
    return Access(
        token=broker.token, token_file=broker.token_file, tenant=broker.tenant, ca_file=broker.ca_file, cert_file=broker.cert_file
    )


@lru_cache(maxsize=64)
def _shared_client(broker: Broker, timeout_s: float, retries: int) -> Client:
    return broker.new_client(timeout_s=timeout_s, retries=retries)


def _close_inherited_connections() -> None:
    """Close a new process's copies of its parent's sockets. A copy would hide from the node that the parent has abandoned a claim."""
    for transport in list(_transports):
        transport.forget_inherited()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_connections)
