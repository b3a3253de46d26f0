"""A Celery broker. Importing this package registers the `wheelsched://` and `wheelscheds://` transports. See docs/switch/celery.md.

A task's message is a job (`messages.py`), and a message that a consumer holds is a lease (`leases.py`). Remote control, events and
broadcast queues use the node's in-memory broadcasts instead. `transport.py` and `channel.py` implement kombu's interface, `routing.py`
decides where a message goes, and `publishing.py` and `groups.py` create its jobs. `polling.py` has the threads that receive messages, and
`reports.py` those that send their outcomes.

kombu tells a broker that a message was acknowledged, but not how its task ended. A Celery worker therefore also gets a bootstep
(`worker.py`), which starts tasks when the pool has room (`starter.py`), follows each one through the pool (`execution.py`), and keeps
cancellations and revocations in step (`revocation.py`).
"""

from __future__ import annotations

from functools import wraps
from typing import Any

try:
    from celery import Celery, group, signals
    from kombu import Connection, Producer
    from kombu.transport import TRANSPORT_ALIASES
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"wheelsched.celery needs Celery 5.6 or later ({error}); run pip install celery", name=error.name) from error

from wheelsched.celery.compatibility import DRIVER, UnsupportedFeature, uses_wheelsched
from wheelsched.celery.groups import in_batches
from wheelsched.celery.sending import with_deadline

__all__ = ["UnsupportedFeature"]

TRANSPORT_ALIASES["wheelsched"] = "wheelsched.celery.transport:PlainTransport"
TRANSPORT_ALIASES["wheelscheds"] = "wheelsched.celery.transport:SecureTransport"


_init_connection = Connection.__init__


@wraps(_init_connection)
def _init_keeping_tls(self: Any, hostname: Any = "localhost", *args: Any, **options: Any) -> None:
    # With `broker_transport = "wheelsched"`, kombu would discard the URL's scheme, and the token would be sent unencrypted.
    if options.get("transport") == "wheelsched" and "wheelscheds://" in str(hostname).lower():
        options["transport"] = "wheelscheds"
    _init_connection(self, hostname, *args, **options)


_maybe_declare = Producer.maybe_declare


@wraps(_maybe_declare)
def _declare_once(self: Any, entity: Any, *args: Any, **options: Any) -> Any:
    # For every task, kombu copies the queue and its exchange before it looks whether they have been declared. That is a sixth of a `delay`.
    transport: Any = getattr(self.channel, "connection", None) if entity else None
    is_ours = getattr(transport, "driver_type", None) == DRIVER
    if is_ours and entity.can_cache_declaration and hash(entity) in transport.client.declared_entities:
        return False
    return _maybe_declare(self, entity, *args, **options)


def _add_bootstep(sender: Any, **_: Any) -> None:
    # Celery only logs an exception in a signal's receiver. The step is given by name, so that a failure to import it stops the worker.
    if uses_wheelsched(sender.app.connection_for_read()):
        sender.app.steps["consumer"].add("wheelsched.celery.worker:WheelschedStep")
        _wait_for_redis_results(sender.app)


def _wait_for_redis_results(app: Any) -> None:
    """Make a Redis result backend retry. Tasks keep arriving while it is down, and each would become a dead letter after it has run."""
    if any(kind.__module__ == "celery.backends.redis" for kind in type(app.backend).__mro__):
        # Each thread makes a backend of its own from the settings. This runs before the pool has started.
        app.conf.result_backend_always_retry = app.backend.always_retry = True


Connection.__init__ = _init_keeping_tls
Producer.maybe_declare = _declare_once
Celery.send_task = with_deadline(Celery.send_task)
group.apply_async = in_batches(group.apply_async)
signals.worker_init.connect(_add_bootstep)
