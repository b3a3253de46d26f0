"""Catches SIGUSR2, with which Supercronic is reloaded. By default it would end the worker, and so its commands."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass


@dataclass(slots=True)
class ReloadRequest:
    """A flag that a signal handler can set, because it has no lock."""

    is_pending: bool = False


@contextmanager
def catching_reload_signals() -> Iterator[ReloadRequest]:
    """Catch SIGUSR2. Leave SIGHUP alone, because terminals and scripts stop a worker with it."""
    request = ReloadRequest()

    def on_signal(*_: object) -> None:
        request.is_pending = True

    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            stack.callback(signal.signal, signal.SIGUSR2, signal.signal(signal.SIGUSR2, on_signal))
        yield request
