"""Starts and supervises the processes that send a node's HTTP callbacks. None is started until a callback or sink exists."""

from __future__ import annotations

import asyncio
import secrets
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

import wheelsched
from wheelsched.api.server import HttpServer, serve_executor, serve_executor_on_loopback
from wheelsched.core.ids import group_of
from wheelsched.core.platforms import IS_WINDOWS
from wheelsched.core.schemas.executor import ExecutorStartupMessage
from wheelsched.model.commands import ExpireAttempt
from wheelsched.node import Node
from wheelsched.services.callbacks.executor_handoff import CallbackExecutorSession
from wheelsched.services.callbacks.supervisor import END_S, ExecutorSupervisor

# The longest path that a Unix socket may have, not counting the terminating NUL (unix(7)).
_PATH_BYTES_MAX: Final = 103  # the limit on macOS; Linux allows 107

log = structlog.get_logger(__name__)


class ExecutorProcessPool:
    """Starts and supervises a node's executors, the child processes that make HTTP callbacks. Each has its own Unix socket.

    Start `run` alongside the node, and call `drain` to stop. Cancelling `run` also leaves no process behind.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._processes: list[ExecutorSupervisor] = []
        self._sessions: list[CallbackExecutorSession] = []
        self._servers: list[HttpServer] = []
        self._running: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Wait for the first callback, then start the processes and keep them running."""
        self._running = asyncio.current_task()
        await self._node.dispatcher.callbacks.any_seen.wait()
        self._node.vitals.watch_executors(lambda: sum(session.request_count for session in self._sessions))
        with ExitStack() as folders:
            try:
                async with asyncio.TaskGroup() as tasks:
                    for number in range(self._node.settings.executor.processes):
                        process = await self._prepare(number, folders)
                        tasks.create_task(process.run(), name=f"executor {number}")
                    log.info("executor_started", processes=len(self._processes))
            finally:
                for server in self._servers:
                    await server.close()

    async def _prepare(self, number: int, folders: ExitStack) -> ExecutorSupervisor:
        node = self._node
        service = CallbackExecutorSession(node, node.dispatcher.callbacks, node.metrics, self._expire)
        self._sessions.append(service)
        server, address, token = await self._listen(service, number, folders)
        self._servers.append(server)

        def on_end() -> None:
            service.end_all()
            node.sinks.outbox.on_gone(service)

        def on_restart() -> None:
            node.metrics.executor_restarts += 1

        process = ExecutorSupervisor(self._settings(address, token), on_end, lambda: service.request_count, on_restart)
        self._processes.append(process)
        return process

    async def _listen(self, service: CallbackExecutorSession, number: int, folders: ExitStack) -> tuple[HttpServer, str, str]:
        """Start an executor's server. Return it with its address and the token that it requires, if any."""
        node = self._node
        if IS_WINDOWS:
            token = secrets.token_hex()
            server = await serve_executor_on_loopback(node, service, token)
            return server, f"http://{server.host}:{server.port}", token
        name = f".executor-{number}.sock"
        path = self._path(name) or _spare_path(name, folders)
        try:
            server = await serve_executor(node, service, path)
        except OSError:  # the file system does not support sockets
            path = _spare_path(name, folders)
            server = await serve_executor(node, service, path)
        return server, path, ""

    def _path(self, name: str) -> str:
        """Return the socket's path in the data directory, or an empty string if there is no such directory or the path is too long."""
        settings = self._node.settings
        if settings.store.kind == "rocksdb":
            path = str(Path(settings.node.data_dir.replace("{id}", settings.node.id)).absolute() / name)
            if len(path.encode()) <= _PATH_BYTES_MAX:
                return path
        return ""

    def _settings(self, address: str, token: str) -> dict[str, Any]:
        """Return the fields of `ExecutorStartupMessage` for the process that connects to `address`."""
        settings = self._node.settings
        executor = settings.executor
        process_settings = ExecutorStartupMessage(
            socket=address,
            token=token,
            node=settings.node.id,
            max_concurrency=executor.max_concurrency,
            allow_networks=executor.allow_networks,
            proxy=executor.proxy,
            no_proxy=executor.no_proxy,
            proxy_auth_file=executor.proxy_auth_file,
            secrets_dir=executor.secrets_dir,
            drain_s=self._grace_s,
            version=wheelsched.__version__,
            log_level=settings.logging.level,
            log_format=settings.logging.format,
        )
        return msgspec.structs.asdict(process_settings)

    def _expire(self, command: ExpireAttempt) -> None:
        self._node.leaders.propose_later(group_of(command.job_id, self._node.settings.cluster.group_count), command)

    def reload(self) -> None:
        """Tell each executor to reload its files."""
        for process in self._processes:
            process.reload()

    @property
    def _grace_s(self) -> float:
        return max(self._node.settings.executor.grace_s, self._node.settings.http.drain_s)

    def stop(self) -> None:
        """Stop starting callbacks, and tell the executors to exit once those in flight have ended."""
        self._node.dispatcher.callbacks.drain()
        self._node.vitals.watch_executors(None)
        if self._running is not None and not self._processes:
            self._running.cancel()
        for process in self._processes:
            process.stop()

    async def drain(self) -> None:
        """Stop, and give the callbacks in flight `executor.grace_s` to finish. The rest are aborted, which uses up their attempts."""
        self.stop()
        if self._running is not None:
            await asyncio.wait({self._running}, timeout=self._grace_s + END_S)
            self._running.cancel()


def _spare_path(name: str, folders: ExitStack) -> str:
    """Return a socket path in a new temporary directory, which is removed when `folders` is closed.

    Use this only if the socket cannot go in the data directory. That directory is preferred, because in a container it may be the only
    writable place.
    """
    return str(Path(folders.enter_context(tempfile.TemporaryDirectory(prefix="wheelsched-"))) / name)
