"""The parent of a machine's node processes. It starts them, restarts any that ends, passes signals on, and reports to systemd for all."""

from __future__ import annotations

import asyncio
import signal
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import structlog

from wheelsched.cli.processes.child import CHECK_S, REMOVED, ChildProcess
from wheelsched.cli.shared.errors import FAILURE, USAGE, CommandFailed
from wheelsched.core.node_process_layout import process_names
from wheelsched.core.settings import Settings
from wheelsched.node.config_reload import reload_settings
from wheelsched.node.systemd import SystemdNotifier
from wheelsched.runtime.per_process_settings import process_settings
from wheelsched.runtime.system_calls import notify_systemd
from wheelsched.store.fail_stop import EXIT_STORAGE_FAILED

# The first and the longest delay before a restart. The delay is reset once a process has run for `STABLE_AFTER_S`.
RESTART_DELAY_S: Final = (0.1, 10.0)
STABLE_AFTER_S: Final = 30.0
_CREDENTIALS: Final = struct.Struct("iII")  # the sender's pid, uid and gid, which the kernel attaches to a message

log = structlog.get_logger()


class ProcessSupervisor:
    """Keeps a machine's node processes running until `stop` is called.

    `load` reads the machine's settings again for a reload. `without` names the machines that a cluster's first start does not wait for.
    `on_started` is called once, when the machine is serving.
    """

    def __init__(self, machine: Settings, load: Callable[[], Settings], *, without: Sequence[str], on_started: Callable[[], None]) -> None:
        self._machine = machine
        self._load = load
        self._on_started = on_started
        self._is_started = False
        self._stopping = asyncio.Event()
        self._reload_wanted = asyncio.Event()
        self._failure: CommandFailed | None = None
        self._systemd = SystemdNotifier()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.setblocking(False)
        self._socket.bind("")  # the kernel picks a name, which needs no file
        address = "@" + self._socket.getsockname()[1:].decode()
        skipped = process_names(without, machine.cluster.processes)
        self._children = [ChildProcess(each, without=skipped, notify_address=address) for each in process_settings(machine)]

    async def run(self) -> None:
        """Return when all processes have stopped. Raise `CommandFailed` after a failure that a restart would not cure."""
        loop = asyncio.get_running_loop()
        loop.add_reader(self._socket, self._receive)
        try:
            async with asyncio.TaskGroup() as tasks:
                helpers = [tasks.create_task(self._watch(), name="watch"), tasks.create_task(self._reload(), name="reload")]
                await asyncio.wait([tasks.create_task(self._keep_running(child), name=child.name) for child in self._children])
                for task in helpers:
                    task.cancel()
        finally:
            loop.remove_reader(self._socket)
            self._socket.close()
        if self._failure is not None:
            raise self._failure

    def stop(self) -> None:
        """Shut all processes down."""
        self._stopping.set()
        self._systemd.report_stopping()
        for child in self._children:
            child.stop()

    def reload_soon(self) -> None:
        """Read the settings again, and make every process reload."""
        self._reload_wanted.set()

    async def _keep_running(self, child: ChildProcess) -> None:
        delay_s, delay_max_s = RESTART_DELAY_S
        loop = asyncio.get_running_loop()
        while not self._stopping.is_set():
            began_s = loop.time()
            try:
                code = await child.run_once()
            except OSError as error:  # out of memory or processes; treat it like an immediate exit
                code, child.error = FAILURE, str(error)
            self._receive()  # its error message may still be in the socket
            ending = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            reason = f"{child.name} {ending}" + (f": {child.error}" if child.error else "")
            if code == REMOVED:
                child.status = "removed from the cluster"
                log.info("process_removed", process=child.name)
                return
            if self._stopping.is_set():
                if code not in (0, -signal.SIGTERM):
                    self._failure = self._failure or CommandFailed(reason)
                return
            if self._is_fatal(child, code):
                self._failure = CommandFailed(reason, exit_code=code)
                self.stop()
                return
            if loop.time() - began_s >= STABLE_AFTER_S:
                delay_s = RESTART_DELAY_S[0]
            child.status = f"restarting, because it {ending}"
            log.error("process_ended", process=child.name, reason=reason, restart_in_s=delay_s)
            with suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._stopping.wait()
            delay_s = min(2 * delay_s, delay_max_s)

    def _is_fatal(self, child: ChildProcess, code: int) -> bool:
        """Return whether a process's exit with `code` should stop all of the machine's processes, instead of restarting that one.

        A storage failure is always fatal. A failure to start is fatal if it is a usage error, or if it is the first process's: all
        processes use the same files, so the others would fail too. A later process may fail only because it has yet to be added to the
        cluster or replaced, and the rest must keep running for that.
        """
        return code == EXIT_STORAGE_FAILED or (code > 0 and not child.has_served and (code == USAGE or child is self._children[0]))

    def _receive(self) -> None:
        """Read the pending status messages from the notification socket, and pass each to the `ChildProcess` object of its sender.

        Messages from any other process are ignored.
        """
        with suppress(BlockingIOError):
            while True:
                text, attached, _, _ = self._socket.recvmsg(8_192, socket.CMSG_SPACE(_CREDENTIALS.size))
                senders = [_CREDENTIALS.unpack(data)[0] for _, kind, data in attached if kind == socket.SCM_CREDENTIALS]
                for child in self._children:
                    if child.pid and child.pid in senders:
                        child.on_message(text.decode(errors="replace"))

    async def _watch(self) -> None:
        while True:
            for child in self._children:
                child.check_alive()
            if not self._stopping.is_set():
                self._report()
            await asyncio.sleep(CHECK_S)

    def _report(self) -> None:
        children = self._children
        # A process that cannot start must not keep the machine from reporting that the others serve.
        if not self._is_started and any(child.is_serving for child in children) and all(c.is_serving or c.has_exited for c in children):
            self._is_started = True
            self._on_started()
        status = "; ".join(f"{child.name}: {child.status}" for child in children if child.status != "ready") or "ready"
        if self._is_started:
            self._systemd.report_status(status)
        else:
            notify_systemd(f"STATUS={status}")

    async def _reload(self) -> None:
        while True:
            await self._reload_wanted.wait()
            self._reload_wanted.clear()
            with self._systemd.reloading():
                self._machine = await reload_settings(self._machine, self._load) or self._machine
                for child, settings in zip(self._children, process_settings(self._machine), strict=True):
                    child.reload(settings)
