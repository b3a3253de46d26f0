"""`wheelsched dev` and `wheelsched serve`: run a node's process from startup to a clean shutdown.

The node starts first, then the HTTP server. Shutdown rejects new requests, finishes those in flight, applies the rest of the log, closes
the store, and finally closes the sockets. SIGTERM or SIGINT starts a shutdown, and a second signal exits immediately. SIGHUP reloads
settings (`node/config_reload.py`). With `cluster.processes`, `serve` runs a parent that starts several such processes (`cli/processes/`).
"""

from __future__ import annotations

import asyncio
import errno
import gc
import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, get_args

import click
import structlog

import wheelsched
from wheelsched import tracing
from wheelsched.cli.processes.preflight import check_no_data_left_out, prepare_machine
from wheelsched.cli.processes.skipped_runs import SkippedRunLog
from wheelsched.cli.processes.supervisor import ProcessSupervisor
from wheelsched.cli.processes.unset_clock import wait_until_set
from wheelsched.cli.shared.errors import FAILURE, INTERRUPTED, OK, CommandFailed, reject_on_windows, require_rocksdict
from wheelsched.cli.shared.options import json_option
from wheelsched.cli.shared.output import Output
from wheelsched.core.data_dirs import NODE_STOP_SIGNAL
from wheelsched.core.errors import WheelschedError
from wheelsched.core.node_process_layout import own_http_port, process_names, split_process_name
from wheelsched.core.platforms import call_on_signal
from wheelsched.core.recorded_settings import delete_recorded_settings
from wheelsched.core.settings import ClockKind, LogFormat, LogLevel, Settings, own_address
from wheelsched.node.config_reload import ConfigReloadHandler
from wheelsched.node.systemd import SystemdNotifier
from wheelsched.runtime.allocator import reuse_large_buffers
from wheelsched.runtime.cache_sizes import CacheSizes, describe_caches, find_shortage, fit_caches, load_fitted_settings
from wheelsched.runtime.config import RawSettingListItem, Value, data_dir
from wheelsched.runtime.logs import setup_logs
from wheelsched.runtime.memory_limit import MIB, MemoryLimitReader
from wheelsched.runtime.system_calls import allow_open_files
from wheelsched.runtime.tls import NO_AUTHORITY_REMEDY, trusts_any_authority

if TYPE_CHECKING:
    from wheelsched.api import ExecutorProcessPool
    from wheelsched.node import Node

log = structlog.get_logger()

DEV_GROUP_COUNT: Final = 8
# After the drain (http.drain_s) the node has this long to apply, flush and close.
_STOP_S: Final = 15.0
# How long the last worker's node waits for the jobs of workers that have only joined it. This is their default grace period.
_JOINED_WORKERS_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class WorkerHooks:
    """What differs in a worker's own node. `open_socket` gets the node's URL, and returns a bound Unix socket on which to serve too."""

    caches: CacheSizes
    open_socket: Callable[[str], socket.socket]
    is_stand_in: bool
    is_last_worker_stopping: Callable[[], bool]


@click.command()
@click.option("--data-dir", type=click.Path(path_type=Path, file_okay=False), help="The data directory.  [default: ./wheelsched-data]")
@click.option("--port", type=click.IntRange(0, 65535), help="Port on 127.0.0.1; 0 picks a free one.  [default: 8080]")
@click.option("--clock", type=click.Choice(get_args(ClockKind)), help="A virtual clock moves only on POST /v1/clock:advance.")
@click.option("--clock-start", metavar="TIME", help="The virtual clock's initial time.")
@click.option("--memory", is_flag=True, help="Keep all data in memory, and lose it on exit.")
@click.option("--log-level", type=click.Choice(get_args(LogLevel)), help="The minimum level to log.")
@click.option("--log-format", type=click.Choice(get_args(LogFormat)), help="The format of the log, which goes to stderr.")
@json_option
def dev(
    output: Output,
    data_dir: Path | None,
    port: int | None,
    clock: str | None,
    clock_start: str | None,
    memory: bool,
    log_level: str | None,
    log_format: str | None,
) -> int:
    """Run a single node for development, on loopback and without authentication.

    \b
    Example:
      wheelsched dev
      wheelsched dev --port 0 --memory --json
      wheelsched dev --clock virtual --clock-start 2026-11-01T00:00:00Z
    """
    if clock_start is not None and clock is None:
        clock = "virtual"
    given: dict[str, Value | None] = {
        # Fewer groups give larger log entries. The default of 32 is meant for clusters, and this command's data stays on one node.
        "cluster.group_count": None if "WHEELSCHED_CLUSTER__GROUP_COUNT" in os.environ else DEV_GROUP_COUNT,
        # Allow loopback, so that a new user's first callback can reach a receiver on the same machine.
        "executor.allow_networks": tuple(RawSettingListItem("command line", network) for network in ("127.0.0.0/8", "::1/128")),
        "scheduler.canary_interval_s": None if "WHEELSCHED_SCHEDULER__CANARY_INTERVAL_S" in os.environ else 0,
        "node.data_dir": None if data_dir is None else str(data_dir),
        "http.port": port,
        "clock.kind": clock,
        "clock.start": clock_start,
        "store.kind": "memory" if memory else None,
        "logging.level": log_level,
        "logging.format": log_format,
    }
    overrides = {name: value for name, value in given.items() if value is not None}
    overrides["cluster.processes"] = 1  # whatever the environment says for `serve`
    load = partial(load_fitted_settings, None, MemoryLimitReader().read().size_bytes, overrides=overrides)
    settings = load()
    if settings.store.kind == "rocksdb":
        require_rocksdict()
    if settings.cluster.nodes or settings.http.tls.cert_file or settings.backups.url:
        reject_on_windows("a node with cluster.nodes, http.tls or backups.url")
    return run_node(settings, load, output, is_dev=True)


@click.command()
@click.option(
    "-c", "--config", "file", type=click.Path(path_type=Path, dir_okay=False), required=True, help="The configuration file (YAML)."
)
@click.option("--node", "node_id", metavar="ID", help="This node's id. Overrides node.id.")
@click.option(
    "--without",
    metavar="ID",
    multiple=True,
    help="On a cluster's first start, do not wait for this node, which must never have run. May be repeated.",
)
@json_option
def serve(output: Output, file: Path, node_id: str | None, without: tuple[str, ...]) -> int:
    """Run a node from a configuration file.

    If the file lists cluster.nodes, the node runs as one member of that cluster. With cluster.processes, this command starts that many node
    processes, which share the HTTP port.

    \b
    Example:
      wheelsched serve -c conf/production.yaml
      wheelsched serve -c conf/cluster.yaml --node n2
    """
    overrides: dict[str, Value] = {} if node_id is None else {"node.id": node_id}
    load = partial(load_fitted_settings, file, MemoryLimitReader().read().size_bytes, overrides=overrides)
    settings = load()
    if settings.store.kind == "rocksdb":
        require_rocksdict()
    check_no_data_left_out(settings)
    if settings.cluster.processes == 1:
        return run_node(settings, load, output, without=without)
    setup_logs(level=settings.logging.level, format=settings.logging.format)
    _log_cache_sizes(settings)
    return run_loop(lambda: _supervise(settings, load, output, without))


async def _supervise(settings: Settings, load: Callable[[], Settings], output: Output, without: tuple[str, ...]) -> int:
    """Run a machine's node processes until a signal stops them."""
    stop = _StopSignal()
    stop.listen()
    await prepare_machine(settings)
    supervisor = ProcessSupervisor(settings, load, without=without, on_started=lambda: _announce(settings, settings.http.port, output))
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, supervisor.reload_soon)
    output.say(f"starting {', '.join(process_names([settings.node.id], settings.cluster.processes))}")
    sys.stdout.flush()
    running = asyncio.create_task(supervisor.run(), name="supervisor")
    if await stop.wait_or(running):
        supervisor.stop()
        with suppress(OSError):  # the terminal may have been closed
            output.say(f"stopping ({stop.signal_name}); send the signal again to force")
    await running
    return OK


def run_node(
    settings: Settings,
    load: Callable[[], Settings],
    output: Output,
    *,
    without: tuple[str, ...] = (),
    if_removed: int = OK,
    is_dev: bool = False,
    for_worker: WorkerHooks | None = None,
) -> int:
    """Run a node until a signal stops it, and return the exit code.

    `load` reads the settings again on each SIGHUP. `without` names nodes not to wait for on a cluster's first start. `if_removed` is the
    exit code for a node that stops because it has left its cluster. With `is_dev`, any date will do, because people test with old ones.
    """
    allow_open_files()
    reuse_large_buffers()
    setup_logs(level=settings.logging.level, format=settings.logging.format)
    if settings.cluster.processes == 1 and for_worker is None:  # otherwise the parent process has done so, or the sizes are fixed
        _log_cache_sizes(settings)
    if not trusts_any_authority():
        log.warning("no_trusted_authorities", remedy=NO_AUTHORITY_REMEDY)
    tracing.start_export("wheelsched")
    return run_loop(lambda: _serve(settings, load, output, without, if_removed, is_dev, for_worker))


def _log_cache_sizes(machine: Settings) -> None:
    limit = MemoryLimitReader().read()
    log.info("caches_sized", **describe_caches(machine, limit))
    if remedy := find_shortage(machine, limit.size_bytes):
        log.warning("memory_too_small", limit_mib=limit.size_bytes // MIB, remedy=remedy)


def run_loop(main: Callable[[], Coroutine[Any, Any, int]]) -> int:
    """Run a coroutine to completion, on uvloop if it is installed and otherwise on asyncio's own loop."""
    factory: Callable[[], asyncio.AbstractEventLoop] | None
    try:
        import uvloop

        factory = uvloop.new_event_loop
    except ImportError:
        factory = None
    with asyncio.Runner(loop_factory=factory) as runner:
        try:
            return runner.run(main())
        except* (CommandFailed, WheelschedError) as group:
            raise _first(group) from None


def tune_gc() -> None:
    """Reduce the cost of Python's garbage collector: exempt all existing objects, and collect a hundred times less often.

    Frequent collections would find little, because the most common objects (rows, commands and replies) are not tracked (`gc=False`).
    The collector cannot free a cycle through an untracked object, so none may refer to a connection, a generator or an error's traceback.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(70_000, 20, 100)


def _first(group: BaseExceptionGroup[Any]) -> Exception:
    """Unwrap the first exception from nested exception groups."""
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    assert isinstance(error, Exception)
    return error


async def _serve(
    settings: Settings,
    load: Callable[[], Settings],
    output: Output,
    without: tuple[str, ...],
    if_removed: int,
    is_dev: bool,
    for_worker: WorkerHooks | None,
) -> int:
    stop, reload = _StopSignal(), ConfigReloadHandler(settings, load)
    if for_worker is None:
        stop.listen()
    else:
        stop.listen([signal.Signals[NODE_STOP_SIGNAL]])
    reload.listen()
    # Import before connecting to peers, because the import blocks the event loop for longer than they should wait.
    from wheelsched.api import ExecutorProcessPool
    from wheelsched.api.connection import UnsupportedAiohttp, check_aiohttp
    from wheelsched.node.memory_monitor import MemoryMonitor
    from wheelsched.node.sibling_auto_join import add_sibling_processes

    try:
        check_aiohttp(asyncio.get_running_loop())
    except UnsupportedAiohttp as error:
        raise CommandFailed(str(error)) from error
    opening = asyncio.ensure_future(_open(settings, output, without, is_dev, for_worker))
    if await stop.wait_or(opening):
        # A cluster's first start waits for all of its nodes. Nothing has been served yet, so it is safe to cancel.
        opening.cancel()
        await asyncio.wait({opening})
        if opening.cancelled():
            return OK
    node = await opening
    is_stand_in = for_worker is not None and for_worker.is_stand_in
    if for_worker is not None:
        node.dispatcher.skip_listeners.append(SkippedRunLog().on_skipped)
    if is_stand_in:
        node.claims.refuse(f"no Python worker is running on {data_dir(settings)}, so no job starts; start one with this --data-dir")
    elif for_worker is None and settings.store.kind == "rocksdb":
        delete_recorded_settings(data_dir(settings))  # A stand-in could otherwise take the directory while this node restarts.
    tune_gc()
    executors, systemd = ExecutorProcessPool(node), SystemdNotifier()
    # These tasks use the store, so the node must cancel them before it closes the store.
    node.background_tasks["reload"] = partial(reload.run, node, systemd, executors.reload)
    node.background_tasks["sibling processes"] = partial(add_sibling_processes, node)
    node.background_tasks["memory"] = MemoryMonitor(node).run
    async with asyncio.TaskGroup() as tasks:
        # `run` closes the store however it ends, even if the port turns out to be in use.
        running = tasks.create_task(_run(node), name="node")
        supervising = tasks.create_task(asyncio.sleep(0) if is_stand_in else executors.run(), name="executors")
        try:
            await _serve_until_stopped(node, running, executors, settings, output, stop, systemd, for_worker)
            return if_removed if node.removed else OK
        finally:
            supervising.cancel()


async def _run(node: Node) -> None:
    """Run the node. If its data turns out to be outdated, fail with the exit code that prevents a restart."""
    from wheelsched.raft.errors import AcknowledgedEntriesMissing
    from wheelsched.store.fail_stop import EXIT_STORAGE_FAILED

    try:
        await node.run()
    except ExceptionGroup as group:
        if group.subgroup(AcknowledgedEntriesMissing) is None:
            raise
        name = node.settings.node.id
        raise CommandFailed(
            f"{name} lacks writes that it has acknowledged, so its data directory is an older copy or its disk has lost them; run "
            f"`wheelsched cluster replace {name}`, and start it with an empty data directory",
            exit_code=EXIT_STORAGE_FAILED,
        ) from group


async def _open(settings: Settings, output: Output, without: tuple[str, ...], is_dev: bool, for_worker: WorkerHooks | None) -> Node:
    """Open the node and return it, ready to run."""
    from wheelsched.api.codec.job_history import archive_line
    from wheelsched.node import open_node
    from wheelsched.node.build import open_real_clock
    from wheelsched.store.errors import StoreError

    if settings.clock.kind == "real" and not is_dev:
        await wait_until_set(open_real_clock(settings))
    own = own_address(settings)
    if own is not None:
        names = ", ".join(node.id for node in settings.cluster.nodes)
        output.say(f"starting {own.id} of {settings.cluster.name} ({names}); peers reach it at {own.peer}")
        sys.stdout.flush()
    caches = for_worker.caches if for_worker else fit_caches(settings, MemoryLimitReader().read().size_bytes)
    try:
        return await open_node(settings, without=without, archive_line=archive_line, caches=caches)
    except StoreError as error:
        # The directory is in use, belongs to another node or is corrupt. The message names it and gives a remedy.
        raise CommandFailed(str(error)) from error
    except (OSError, ValueError) as error:
        raise CommandFailed(f"the node cannot start: {error}") from error


async def _serve_until_stopped(
    node: Node,
    running: asyncio.Task[None],
    executors: ExecutorProcessPool,
    settings: Settings,
    output: Output,
    stop: _StopSignal,
    systemd: SystemdNotifier,
    for_worker: WorkerHooks | None,
) -> None:
    from wheelsched import api
    from wheelsched.store.disk_space import BALLAST_NAME

    http = settings.http
    own_port = own_http_port(http.port, split_process_name(settings.node.id)[1]) if settings.cluster.processes > 1 else None
    try:
        server = await api.serve(node, host=http.host, port=http.port, own_port=own_port, open_files_max=allow_open_files())
    except OSError as error:
        raise _cannot_listen(settings, own_port, error) from error
    try:
        if for_worker is not None:
            try:
                await server.listen_on(await asyncio.to_thread(for_worker.open_socket, _url_of(settings, server.port)))
            except OSError as error:
                raise CommandFailed(
                    f"cannot create a socket in {data_dir(settings)}: {error}; choose a directory on a local disk"
                ) from error
        _announce(settings, server.port, output)
        async with systemd.serving(node):
            asked = await stop.wait_or(running)
        if asked:
            output.say(f"stopping ({stop.signal_name}); send the signal again to force")
            # These may take half a minute, so the node keeps serving.
            await asyncio.gather(executors.drain(), _wait_for_joined_workers(node, for_worker))
        executors.stop()
        # Reject new requests and end long polls, while the node finishes the work that it has accepted.
        node.drain()
        await server.drain(settings.http.drain_s)
        node.stop()
        async with asyncio.timeout(_STOP_S):
            await asyncio.shield(running)
    except TimeoutError:
        # Everything acknowledged is on disk, so exiting now loses nothing. A normal exit would hang joining the thread that is stuck on the
        # disk.
        print(f"wheelsched: the node did not stop within {_STOP_S:g} s; exiting without closing its store", file=sys.stderr, flush=True)
        os._exit(FAILURE)
    finally:
        await server.close()
    if node.removed:
        output.say(f"stopped: {node.removed}")
    elif node.failure:
        raise CommandFailed(node.failure)
    elif node.store.must_stop and not asked:
        raise CommandFailed(
            f"the node stopped: its disk is nearly full; free space, or delete {data_dir(settings) / BALLAST_NAME}, and start it again"
        )
    elif not asked:
        raise CommandFailed("the node stopped unexpectedly; see the log above")


async def _wait_for_joined_workers(node: Node, for_worker: WorkerHooks | None) -> None:
    """Start no more jobs, and wait for the running ones while no worker is left that could start the next node."""
    if for_worker is None:
        return
    node.dispatcher.claims.withhold()
    with suppress(TimeoutError):
        async with asyncio.timeout(_JOINED_WORKERS_S):
            while len(node.dispatcher.leases) and for_worker.is_last_worker_stopping():  # noqa: ASYNC110  # A lock has no event.
                await asyncio.sleep(0.05)


def _cannot_listen(settings: Settings, own_port: int | None, error: OSError) -> CommandFailed:
    where = f"{settings.http.host}:{settings.http.port}" + (f" or :{own_port}" if own_port else "")
    if error.errno == errno.EADDRINUSE:
        return CommandFailed(f"{where} is in use; choose another port with --port or http.port (0 picks a free one)")
    return CommandFailed(f"cannot listen on {where}: {error.strerror or error}; set http.host and http.port to an address of this machine")


def _url_of(settings: Settings, port: int) -> str:
    host = f"[{settings.http.host}]" if ":" in settings.http.host else settings.http.host
    return f"{'https' if settings.http.tls.cert_file else 'http'}://{host}:{port}"


def _announce(settings: Settings, port: int, output: Output) -> None:
    url = _url_of(settings, port)
    kept = settings.store.kind == "rocksdb"
    directory = str(data_dir(settings)) if kept else None
    if output.as_json:
        started = {"url": url, "node": settings.node.id, "data_dir": directory, "pid": os.getpid(), "version": wheelsched.__version__}
        click.echo(json.dumps(started))
    where = f"data in {directory}" if kept else "data in memory only"
    clock = ", virtual clock" if settings.clock.kind == "virtual" and not settings.cluster.nodes else ""
    output.say(f"wheelsched {wheelsched.__version__} listens on {url}, {where}{clock}; press Ctrl-C to stop")
    if settings.http.console:
        output.say(f"console: {url}/ui/")
    sys.stdout.flush()


class _StopSignal:
    """A shutdown request from SIGTERM or SIGINT. A second signal exits immediately."""

    def __init__(self) -> None:
        self._wanted = asyncio.Event()
        self.signal_name = ""

    def listen(self, numbers: Sequence[signal.Signals] = (signal.SIGTERM, signal.SIGINT)) -> None:
        loop = asyncio.get_running_loop()
        for number in numbers:
            call_on_signal(loop, number.name, partial(self._on_signal, number))

    async def wait_or(self, running: asyncio.Task[Any]) -> bool:
        """Wait for a signal or for `running` to end. Return True if a signal arrived."""
        waiting = asyncio.ensure_future(self._wanted.wait())
        try:
            await asyncio.wait((waiting, running), return_when=asyncio.FIRST_COMPLETED)
        finally:
            waiting.cancel()
        return self._wanted.is_set()

    def _on_signal(self, number: signal.Signals) -> None:
        if self._wanted.is_set():
            # This is safe at any moment, because everything acknowledged is on disk.
            os._exit(INTERRUPTED if number is signal.SIGINT else FAILURE)
        self.signal_name = number.name
        self._wanted.set()
