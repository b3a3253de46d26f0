"""Set up the executor process: its logging, limits, components and signal handlers."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
from collections.abc import Callable
from typing import Any, Final

import msgspec
import structlog

from wheelsched import tracing
from wheelsched.client import AsyncClient
from wheelsched.core.platforms import call_on_signal, use_utf8_output
from wheelsched.core.same_release import release_mismatch
from wheelsched.core.schemas.executor import ExecutorStartupMessage
from wheelsched.executor.blobs import ExecutorBlobReader
from wheelsched.executor.connections.address_policy import networks
from wheelsched.executor.connections.dns import DnsResolver
from wheelsched.executor.host_secrets import CallbackHostSecretCache
from wheelsched.executor.node_client import ParentNodeHttpTransport
from wheelsched.executor.runner import Executor
from wheelsched.executor.sender import CallbackSender
from wheelsched.runtime.logs import setup_logs
from wheelsched.runtime.system_calls import allow_open_files

log = structlog.get_logger("wheelsched.executor")

# File descriptors reserved for the node's socket, logs and idle keep-alive connections.
_OTHER_FILES: Final = 200


def run(line: bytes) -> None:
    """Send callbacks until SIGTERM. `line` is an `ExecutorStartupMessage` in JSON."""
    settings = msgspec.json.decode(line, type=ExecutorStartupMessage)
    use_utf8_output()
    setup_logs(level=settings.log_level, format=settings.log_format)
    if mismatch := release_mismatch(settings.version):
        log.error("executor_release_differs", error=mismatch)
        sys.exit(2)
    tracing.start_export("wheelsched")
    files_max = allow_open_files()  # each request in flight needs a file descriptor
    if files_max < settings.max_concurrency + _OTHER_FILES:
        log.warning("open_files_limited", open_files=files_max, max_concurrency=settings.max_concurrency)
        settings = msgspec.structs.replace(settings, max_concurrency=max(1, files_max - _OTHER_FILES))
    # Everything loaded so far is permanent, so the garbage collector need not scan it again.
    gc.collect()
    gc.freeze()
    gc.set_threshold(70_000, 20, 100)
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.run(_run(settings))
        tracing.flush()
        sys.stderr.flush()
        os._exit(0)  # do not wait for threads that are blocked in DNS lookups


async def _run(settings: ExecutorStartupMessage) -> None:
    hosts = CallbackHostSecretCache(settings.secrets_dir)
    caller = CallbackSender(
        allowed=networks(settings.allow_networks),
        hosts=hosts,
        names=DnsResolver(),
        blobs=ExecutorBlobReader(settings.socket, settings.token),
        proxy=settings.proxy,
        no_proxy=settings.no_proxy,
        proxy_auth_file=settings.proxy_auth_file,
        version=settings.version,
        connections_max=settings.max_concurrency,
    )
    executor = Executor(settings, AsyncClient(transport=ParentNodeHttpTransport(settings.socket, settings.token)), caller)
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(report_loop_error)
    call_on_signal(loop, "SIGTERM", executor.stop)
    call_on_signal(loop, "SIGHUP", caller.reload)
    # Ctrl-C reaches every process of the terminal. Ignore it, because the node sends SIGTERM when the executor should stop.
    call_on_signal(loop, "SIGINT", lambda: None)
    await executor.run()


def report_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an error of the event loop, except for a harmless one of uvloop's that only its text identifies.

    If a connection is abandoned just as its handshake ends, uvloop still tries to send the last message on the closed socket.
    """
    if context["message"] != "Fatal error on SSL protocol" or not str(context.get("exception")).endswith("the handler is closed"):
        loop.default_exception_handler(context)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop
