"""OpenTelemetry spans of client, node, worker and executor: see docs/operate/monitoring.md.

OpenTelemetry is optional, and slow to import. So it is used only where it has been imported already: by the application, or `start_export`.
Its conventions for messaging are still in development, and their names stand in this module alone.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import datetime
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from wheelsched import __version__

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Span, Tracer

# A collector that is down is not to hold up the end of a process for longer.
FLUSH_S: Final = 2.0

_NOTHING: Final = nullcontext()
_ending: Final = threading.Event()
_flusher: threading.Thread | None = None  # there is one once `start_export` has set up a provider


def is_on() -> bool:
    return "opentelemetry.trace" in sys.modules


def is_in_use() -> bool:
    """Return whether there is a provider of spans, or a trace to continue. Some libraries import OpenTelemetry if it is installed."""
    if not is_on():
        return False
    from opentelemetry.trace import NoOpTracerProvider, ProxyTracerProvider, get_tracer_provider

    return not isinstance(get_tracer_provider(), ProxyTracerProvider | NoOpTracerProvider) or traceparent() is not None


# Producers.


def creating(queues: Iterable[str], *, count: int | None = None, schedule: str | None = None) -> AbstractContextManager[object]:
    """The span around a call that creates a job, a batch of `count`, or a run of a schedule."""
    if not is_on():
        return _NOTHING
    names = set(queues)
    more = {"messaging.batch.message_count": count, "wheelsched.schedule": schedule}
    return _messaging("create", names.pop() if len(names) == 1 else None, more)


def created(job_id: str) -> None:
    """Inside `creating`."""
    if is_on():
        _current().set_attribute("messaging.message.id", job_id)


def traceparent() -> str | None:
    """Of the current span, as W3C Trace Context has it, whatever propagators the application has chosen: the node reads no other."""
    if not is_on() or not (span := _current().get_span_context()).is_valid:
        return None
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"


# The node.


def serving(
    parent: str, method: str, route: str, request_id: str, *, scheme: str = "http", path: str = ""
) -> Callable[[int | None], None] | None:
    """Begin the span of a call, if its caller samples. What is returned ends it, with the status, or None for a caller that hung up."""
    if not is_on() or not int(parent[-2:], 16) & 1:
        return None
    from opentelemetry.trace import SpanKind
    from structlog.contextvars import bind_contextvars, unbind_contextvars

    attributes = {"http.request.method": method, "http.route": route, "wheelsched.request_id": request_id}
    attributes |= {"url.scheme": scheme, "url.path": path or route}
    span = _tracer().start_span(f"{method} {route}", _context(parent), SpanKind.SERVER, attributes)
    bind_contextvars(trace_id=parent.split("-")[1])

    def end(status: int | None) -> None:
        unbind_contextvars("trace_id")
        if status is not None:
            span.set_attribute("http.response.status_code", status)
            if status >= 500:
                _fail(span, str(status))
        span.end()

    return end


# Consumers.


@contextmanager
def processing(job: Any) -> Iterator[None]:
    """The span around an attempt of a `ClaimedJob` or `ClaimedCallback`. A job may run a year after it was made, and many times: so this
    begins a trace of its own, with a link to the creator. Only where `is_on`."""
    from opentelemetry.trace import Link, get_current_span
    from structlog.contextvars import bound_contextvars

    context = _context(job.traceparent)
    creator = get_current_span(context).get_span_context()
    parent = context if os.environ.get("WHEELSCHED_TRACE_PARENT") == "child" else _context(None)
    fire_at = datetime.fromisoformat(job.fire_at) if isinstance(job.fire_at, str) else job.fire_at
    more = {
        "messaging.message.id": job.job_id,
        "wheelsched.attempt": job.attempt,
        "wheelsched.schedule": job.schedule,
        "wheelsched.lateness_s": fire_at and max(time.time() - fire_at.timestamp(), 0.0),
    }
    with (
        _messaging("process", job.queue, more, context=parent, links=[Link(creator)] if creator.is_valid else []) as span,
        bound_contextvars(trace_id=f"{span.get_span_context().trace_id:032x}") if span.is_recording() else _NOTHING,
    ):
        yield


def processed(outcome: str, error: object = None) -> None:
    """Inside `processing`. Of an error only the type is told: its text may quote a payload."""
    if is_on() and (span := _current()).is_recording():
        span.set_attribute("wheelsched.outcome", outcome)
        if outcome not in ("succeeded", "cancelled", "released"):
            _fail(span, str(error.get("type", outcome)) if isinstance(error, Mapping) else outcome)


def continuing(parent: str | None) -> AbstractContextManager[object]:
    """Let spans of this process hang below one of another."""
    if parent is None:
        return _NOTHING
    from opentelemetry.trace import get_current_span, use_span

    return use_span(get_current_span(_context(parent)))


@contextmanager
def _messaging(operation: str, queue: str | None, more: Mapping[str, Any], **options: Any) -> Iterator[Span]:
    from opentelemetry.context import attach, detach
    from opentelemetry.trace import SpanKind, set_span_in_context

    named = {"messaging.operation.type": operation, "messaging.operation.name": operation, "messaging.destination.name": queue, **more}
    attributes = {"messaging.system": "wheelsched"} | {name: value for name, value in named.items() if value is not None}
    kind = SpanKind.PRODUCER if operation == "create" else SpanKind.CONSUMER
    span = _tracer().start_span(f"{operation} {queue}" if queue else operation, kind=kind, attributes=attributes, **options)
    token = attach(set_span_in_context(span))
    try:
        yield span
    except Exception as error:
        _fail(span, type(error).__name__)
        raise
    finally:
        detach(token)
        span.end()


def _fail(span: Span, kind: str) -> None:
    from opentelemetry.trace import StatusCode

    span.set_attribute("error.type", kind)
    span.set_status(StatusCode.ERROR)


def _context(parent: str | None) -> Context:
    """An empty one where there is no valid parent."""
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator().extract({"traceparent": parent} if parent else {})


def _current() -> Span:
    from opentelemetry.trace import get_current_span

    return get_current_span()


@cache
def _tracer() -> Tracer:
    from opentelemetry.trace import get_tracer

    return get_tracer("wheelsched", __version__)


# Export: for the processes that wheelsched's own commands start. In an application nothing is configured.


def start_export(service: str) -> None:
    """Send spans where the standard variables say, if they say anything. What is wrong with them is logged, and ends no process."""
    endpoint = os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT") or os.environ.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
    exporters = os.environ.get("OTEL_TRACES_EXPORTER") or ("otlp" if endpoint else "none")
    if exporters == "none" or os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true":
        return
    try:
        _export(service, exporters.replace(",", " ").split())
    except Exception as error:
        import structlog

        log = structlog.get_logger()
        log.warning("traces_not_exported", error=str(error), remedy="pip install 'wheelsched[otel]', and check the OTEL_ variables")


def _export(service: str, exporters: Iterable[str]) -> None:
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor
    from opentelemetry.trace import ProxyTracerProvider, get_tracer_provider, set_tracer_provider

    if not isinstance(get_tracer_provider(), ProxyTracerProvider):
        return  # the worker's application has set up its own
    resource = Resource.create({"service.name": service}).merge(OTELResourceDetector().detect())
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    for name in exporters:
        provider.add_span_processor(BatchSpanProcessor(_exporter(name)))
    set_tracer_provider(provider)
    # On a thread, for a flush heeds no timeout; and started now, for none can be at exit.
    global _flusher
    _flusher = threading.Thread(target=lambda: _ending.wait() and provider.force_flush(), name="wheelsched traces", daemon=True)
    _flusher.start()
    atexit.register(flush)


def _exporter(name: str) -> Any:
    from importlib.metadata import entry_points

    if name == "otlp":
        protocol = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL")
        name = "otlp_proto_grpc" if protocol == "grpc" else "otlp_proto_http"
    for found in entry_points(group="opentelemetry_traces_exporter", name=name):
        options = _http_exporter_options() if name == "otlp_proto_http" else {}
        return found.load()(**options)
    raise LookupError(f"no exporter {name} is installed")


def _http_exporter_options() -> dict[str, Any]:
    """Return the options that make the exporter trust the same kinds of authority as the SDK and the node.

    urllib3 verifies strictly, and so rejects an authority that was made by a plain `openssl req -x509`.
    """
    if any(os.environ.get(f"OTEL_PYTHON_EXPORTER_OTLP_HTTP_{scope}CREDENTIAL_PROVIDER") for scope in ("", "TRACES_")):
        return {}  # the provider supplies the session
    try:
        import ssl

        from requests import Session
        from requests.adapters import HTTPAdapter
        from urllib3.util.ssl_ import create_urllib3_context
    except ImportError:  # this version of the exporter uses another HTTP client
        return {}

    class CollectorAdapter(HTTPAdapter):
        def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
            super().cert_verify(conn, url, verify, cert)
            if conn.conn_kw.get("ssl_context") is None:
                context = conn.conn_kw["ssl_context"] = create_urllib3_context()
                context.verify_flags &= ~ssl.VERIFY_X509_STRICT

    session = Session()
    session.mount("https://", CollectorAdapter())
    return {"session": session}


def is_exporting() -> bool:
    return _flusher is not None


def flush() -> None:
    """Send what is left, before the process ends."""
    if _flusher is not None:
        _ending.set()
        _flusher.join(FLUSH_S)
