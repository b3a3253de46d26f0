"""The worker command. `wheelsched worker`, `python -m wheelsched.worker` and a framework's own command all call `run_worker`.

options.add_arguments(parser)
run_worker(app, WorkerOptions.of(vars(parser.parse_args())))
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

from wheelsched import tracing
from wheelsched.client import AsyncClient, Client, stand_in
from wheelsched.client.transport import urls_of
from wheelsched.core.data_dir_locks import is_worker
from wheelsched.core.data_dirs import DATA_DIR_VARIABLE, data_dir_of, url_of_data_dir
from wheelsched.core.errors import WheelschedError
from wheelsched.core.platforms import use_utf8_output
from wheelsched.core.urls import URL_VARIABLE
from wheelsched.outbox import Relay
from wheelsched.worker import relay_command, reloader
from wheelsched.worker.app import App, _access_with, load_app
from wheelsched.worker.attempt import logs
from wheelsched.worker.attempt.current import dedicated_to_jobs
from wheelsched.worker.handover import Command
from wheelsched.worker.monitor import Watchdog, serving
from wheelsched.worker.options import UsageError, WorkerOptions, add_arguments
from wheelsched.worker.outbox_option import is_import_name, load_outboxes
from wheelsched.worker.own_node import app_data_dirs, describe_own_node, running_own_node
from wheelsched.worker.running.settings import WorkerSettings
from wheelsched.worker.running.throttle import take_inherited_slots
from wheelsched.worker.tasks.queue_settings import sync_settings
from wheelsched.worker.tasks.schedules import SchedulePolicy, Synced, sync_schedules, unowned_remedy

_CHECK_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Summary:
    """What the command did: the queues that it served, or the result of storing the schedules as a deploy step."""

    queues: tuple[str, ...] = ()
    schedules: Synced | None = None

    @property
    def has_failed(self) -> bool:
        """Whether the deploy step has found stored schedules that the code cannot run."""
        return self.schedules is not None and bool(self.schedules.broken)


def run_worker(application: str | App | None, options: WorkerOptions, *, say: Callable[[str], object] | None = None) -> Summary:
    """Run a worker until SIGTERM or SIGINT. Call this from the main thread.

    Raises `UsageError` for options or an application that cannot work, and `WheelschedError` if the server rejects the worker.

    Args:
        application: The app, or its `MODULE:APP`, which is looked for in the current directory first. With None, only relay.
        options: With `reload`, this process only supervises, and runs its own command line again in a child.
        say: Receives the sentences that are meant for a person. The default prints them.
    """
    with ExitStack() as nodes:
        return _run_worker(application, options, say, nodes)


def _run_worker(application: str | App | None, options: WorkerOptions, say: Callable[[str], object] | None, nodes: ExitStack) -> Summary:
    inherited_slots = take_inherited_slots()
    command = Command()
    use_utf8_output()
    say = say or (lambda text: print(text, flush=True))
    if application is None:
        relay_command.check_options(options)
    elif isinstance(application, str):
        if not is_import_name(application):
            raise UsageError(f"{application!r} is not MODULE:APP, such as shop.tasks:app")
        # `python -m` does this too, but an installed command starts with its own folder on the path.
        sys.path.insert(0, os.getcwd())
    is_deploy_step = options.schedules in ("sync", "prune")
    if is_deploy_step and options.queues:
        raise UsageError(f"--schedules {options.schedules} covers the whole application, so it cannot be combined with --queues")
    if os.getpid() == 1 and not is_deploy_step:
        from wheelsched.worker.host import init_process  # It cannot be imported on Windows.

        init_process.become_init(command.arguments)
    logs.choose(options.log_level, options.log_format)
    logs.before_import()
    if application is None:
        relay_command.run_relays(options, say)
        return Summary()
    if options.reload and not is_deploy_step and not reloader.attach_to_supervisor():
        # The node outlasts the reloads, unless only the application names its directory.
        with own_node_for(options, [] if options.url is None else urls_of(options.url)):
            reloader.supervise(reloader.folders_of(application if isinstance(application, str) else None))
        return Summary()
    # These are for the clients that handlers make to enqueue further jobs.
    if options.url is not None:
        _export_address(options.url)
    elif data_dir := os.environ.get(DATA_DIR_VARIABLE):  # They may run in another directory.
        os.environ[DATA_DIR_VARIABLE] = os.path.abspath(os.path.expanduser(data_dir))
    os.environ.update({f"WHEELSCHED_{name.upper()}": str(value) for name, value in options.access.items()})
    with stand_in.preferring(partial(_start_node_if_own, options, nodes)):
        app = _load(application) if isinstance(application, str) else application
    app._restart_command = command
    app._throttle.inherited_slots = inherited_slots
    logs.after_import()
    tracing.start_export("wheelsched-worker")

    spec = application if isinstance(application, str) else None
    queues = _queues(app, options.queues, spec or "the application")
    policy = SchedulePolicy(
        app_name=options.app_name or spec, store=options.schedules != "skip", other_queues=frozenset(app.queues) - set(queues)
    )
    settings = app._configure(slots=options.slots, grace_s=options.grace_s, job_logs=options.job_logs, schedules=policy)
    try:
        urls = settings.base_urls if options.url is None else urls_of(options.url)
        with own_node_for(options, urls):
            if is_deploy_step:
                return Summary(schedules=asyncio.run(_sync(app, settings, options, say)))
            for line in describe_own_node(urls):
                say(line)
            _work(app, settings, options, queues, say)
    except ValueError as error:  # from the settings or a start hook; what goes wrong at work comes in a group
        if _is_raised_by_application(error):
            raise
        raise UsageError(str(error)) from error
    return Summary(queues)


def own_node_for(options: WorkerOptions, urls: Sequence[str]) -> AbstractContextManager[None]:
    """Return a context that keeps a node running if `urls` stand for a data directory. The node logs as the worker does."""
    return running_own_node(urls, log_level=options.log_level, log_format=options.log_format)


def _start_node_if_own(options: WorkerOptions, nodes: ExitStack, data_dir: str) -> None:
    """Start the worker's node for a request that its module makes during the import, unless that is for some other directory."""
    own_dirs: Iterable[str | None] = app_data_dirs or [os.environ.get(DATA_DIR_VARIABLE)]
    if options.url is not None:
        own_dirs = [data_dir_of([options.url])]
    if os.path.realpath(data_dir) in map(os.path.realpath, filter(None, own_dirs)) and not is_worker(data_dir):
        nodes.enter_context(own_node_for(options, [url_of_data_dir(data_dir)]))


def _export_address(url: str) -> None:
    data_dir = data_dir_of([url])
    os.environ.pop(DATA_DIR_VARIABLE if data_dir is None else URL_VARIABLE, None)
    os.environ.update({URL_VARIABLE: url} if data_dir is None else {DATA_DIR_VARIABLE: data_dir})


def _work(app: App, settings: WorkerSettings, options: WorkerOptions, queues: Sequence[str], say: Callable[[str], object]) -> None:
    with ExitStack() as stack:
        stack.enter_context(dedicated_to_jobs())
        watchdog = stack.enter_context(Watchdog(app, blocked_after_s=options.blocked_after_s))
        if options.monitor is not None:
            stack.enter_context(serving(options.monitor, watchdog))
        outboxes = [outbox for name in options.outboxes for outbox in load_outboxes(name)]
        urls, access = settings.base_urls if options.url is None else options.url, _access_with(options.access, settings.access)
        if app._check_relays is not None:
            with Client(urls, timeout_s=_CHECK_TIMEOUT_S, retries=0, **access) as client:
                app._check_relays(outboxes, client)
        for outbox in outboxes:
            # The client is left open, because a relay that is stuck in a request may outlive this block.
            relay = Relay(outbox, Client(urls, codec=settings.codec, **access))
            stack.enter_context(relay.running())
            watchdog.watch_relay(relay)
        say(f"working on {', '.join(queues)}; press Ctrl-C to stop gracefully, twice to force")
        app.run(url=options.url, **options.access)


async def _sync(app: App, settings: WorkerSettings, options: WorkerOptions, say: Callable[[str], object]) -> Synced:
    urls = settings.base_urls if options.url is None else urls_of(options.url)
    async with AsyncClient(urls, codec=settings.codec, **_access_with(options.access, settings.access)) as client:
        await sync_settings(client, app.tasks.values())
        synced = await sync_schedules(client, app.tasks.values(), settings.schedules, prune=options.schedules == "prune")
    for name in synced.stored:
        say(f"stored the schedule {name}")
    for name in synced.orphaned:
        if name in synced.deleted:
            say(f"deleted the schedule {name}, which is no longer in the code")
        else:
            say(f"the schedule {name} is no longer in the code; --schedules prune deletes it")
    for name in synced.unowned:
        say(f"the schedule {name} is no longer in the code; {unowned_remedy(name)}")
    for broken in synced.broken:
        say(broken.describe())
    return synced


def _load(application: str) -> App:
    module = application.partition(":")[0]
    try:
        return load_app(application)
    except ValueError as error:
        if _is_raised_by_application(error):
            raise
        raise UsageError(str(error)) from error
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module}.".startswith(f"{error.name}."):
            raise  # a module that the application imports
        raise UsageError(f"cannot find the module {error.name} in {os.getcwd()} or on the Python path") from error


def _is_raised_by_application(error: Exception) -> bool:
    """Return True for an error outside wheelsched. It needs its traceback, whereas our own messages explain themselves."""
    *_, (frame, _line) = traceback.walk_tb(error.__traceback__)
    return not frame.f_globals.get("__name__", "").startswith("wheelsched.")


def _queues(app: App, wanted: Sequence[str], name: str) -> tuple[str, ...]:
    if not app.queues:
        raise UsageError(f"{name} has no handlers; register one with @app.task(queue)")
    for queue in wanted:
        if queue not in app.queues:
            raise UsageError(f"{name} has no handler for the queue {queue!r}; its queues are {', '.join(app.queues)}")
    return tuple(queue for queue in app.queues if not wanted or queue in wanted)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run `python -m wheelsched.worker`, and return the exit code: 2 for a usage error, 5 if no node is available, otherwise 1 or 0."""
    parser = argparse.ArgumentParser(prog="python -m wheelsched.worker", description="Run an application's handlers.", allow_abbrev=False)
    parser.add_argument(
        "application",
        nargs="?",
        metavar="MODULE:APP",
        help="A wheelsched.worker.App, such as shop.tasks:app. Without it, only relay --outbox.",
    )
    add_arguments(parser)
    parsed = parser.parse_args(arguments)
    try:
        summary = run_worker(parsed.application, WorkerOptions.of(vars(parsed)))
    except UsageError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except WheelschedError as error:
        print(f"error: {error.title}: {error.detail}", file=sys.stderr)
        return {400: 2, 503: 5, 504: 5}.get(error.status, 1)
    except KeyboardInterrupt:
        return 130
    return int(summary.has_failed)
