"""The worker command without an application. It only relays outboxes, for programs in other languages that insert rows with SQL."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from wheelsched.client import Client
from wheelsched.client.transport import urls_of
from wheelsched.outbox import Relay
from wheelsched.worker.attempt import logs
from wheelsched.worker.monitor import RelayProbes, serving
from wheelsched.worker.options import OPTIONS, UsageError, WorkerOptions
from wheelsched.worker.outbox_option import load_outboxes
from wheelsched.worker.own_node import describe_own_node, running_own_node

_APPLICATION_OPTIONS: Final = ("queues", "slots", "grace_s", "reload", "schedules", "app_name", "blocked_after_s", "job_logs")


def check_options(options: WorkerOptions) -> None:
    """Raise `UsageError` unless these options make sense without an application."""
    if not options.outboxes:
        raise UsageError("give MODULE:APP, such as shop.tasks:app, or --outbox to only relay an outbox")
    defaults = WorkerOptions()
    for option in OPTIONS:
        if option.name in _APPLICATION_OPTIONS and getattr(options, option.name) != getattr(defaults, option.name):
            raise UsageError(f"{option.flags[0]} needs an application; give MODULE:APP, or leave the option out")


def run_relays(options: WorkerOptions, say: Callable[[str], object]) -> None:
    """Relay the outboxes in `options` until SIGTERM or SIGINT. Call this from the main thread."""
    sys.path.insert(0, os.getcwd())
    outboxes = [outbox for name in options.outboxes for outbox in load_outboxes(name)]
    logs.after_import()
    try:
        urls = urls_of(options.url)
        # The clients are left open, because a relay that is stuck in a request may outlive this function.
        relays = [Relay(outbox, Client(urls, **options.access)) for outbox in outboxes]
    except ValueError as error:
        raise UsageError(str(error)) from error
    with _interrupted_by_signals(), ExitStack() as stack, suppress(KeyboardInterrupt):
        stack.enter_context(running_own_node(urls, log_level=options.log_level, log_format=options.log_format))
        for line in describe_own_node(urls):
            say(line)
        if options.monitor is not None:
            stack.enter_context(serving(options.monitor, RelayProbes(relays)))
        for relay in relays:
            stack.enter_context(relay.running())
        say("relaying the outbox; press Ctrl-C to stop")
        while True:
            time.sleep(1)  # A signal that another thread receives does not end a sleep.


@contextmanager
def _interrupted_by_signals() -> Iterator[None]:
    with ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGTERM):
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        yield
