"""What the process is made of, and the signals it heeds."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
from collections.abc import Callable
from typing import Final

import msgspec
import structlog

from wheelsched import tracing
from wheelsched.client import AsyncClient
from wheelsched.core.schemas.executor import ExecutorSettings
from wheelsched.executor.addresses import networks
from wheelsched.executor.blobs import BlobSource
from wheelsched.executor.caller import CallbackSender
from wheelsched.executor.dns import DnsResolver
from wheelsched.executor.host_secrets import HostSecretStore
from wheelsched.executor.protocol import NodeTransport
from wheelsched.executor.runner import Executor
from wheelsched.runtime.logs import setup_logs
from wheelsched.runtime.process import allow_open_files

log = structlog.get_logger("wheelsched.executor")

# Besides those of calls under way: the node's, logs, and connections that are kept for the next call.
_OTHER_FILES: Final = 200


def run(line: bytes) -> None:
    """Make callbacks until SIGTERM; `line`: an `ExecutorSettings`."""
    settings = msgspec.json.decode(line, type=ExecutorSettings)
    setup_logs(level=settings.log_level, format=settings.log_format)
    tracing.start_export("wheelsched")
    files_max = allow_open_files()  # each call under way is one
    if files_max < settings.max_concurrency + _OTHER_FILES:
        log.warning("open_files_limited", open_files=files_max, max_concurrency=settings.max_concurrency)
        settings = msgspec.structs.replace(settings, max_concurrency=max(1, files_max - _OTHER_FILES))
    # What is loaded now stays; the collector need not look at it again.
    gc.collect()
    gc.freeze()
    gc.set_threshold(70_000, 20, 100)
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.run(_run(settings))
        tracing.flush()
        sys.stderr.flush()
        os._exit(0)  # lookups of names may hang on their threads for a while yet


async def _run(settings: ExecutorSettings) -> None:
    hosts = HostSecretStore(settings.secrets_dir)
    caller = CallbackSender(
        allowed=networks(settings.allow_networks),
        hosts=hosts,
        names=DnsResolver(),
        blobs=BlobSource(settings.socket),
        proxy=settings.proxy,
        version=settings.version,
        connections_max=settings.max_concurrency,
    )
    executor = Executor(settings, AsyncClient(transport=NodeTransport(settings.socket)), caller)
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, executor.stop)
    loop.add_signal_handler(signal.SIGHUP, hosts.forget)
    # Ctrl-C reaches every process of the terminal. The node decides what it means, and says so by SIGTERM.
    loop.add_signal_handler(signal.SIGINT, lambda: None)
    await executor.run()


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop
