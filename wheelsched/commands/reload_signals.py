"""Catches SIGHUP and SIGUSR2, which reload daemons and Supercronic. By default they would end the worker, and so its commands."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from wheelsched.core.terminals import OutputTerminals


@dataclass(slots=True)
class ReloadRequest:
    """A flag that a signal handler can set, because it has no lock."""

    is_pending: bool = False


@contextmanager
def catching_reload_signals() -> Iterator[ReloadRequest]:
    """Catch both signals. A terminal also sends SIGHUP when it is closed, and the worker then runs on without it, as a node does."""
    request, terminals = ReloadRequest(), OutputTerminals()

    def on_signal(*_: object) -> None:
        terminals.drop_closed()
        request.is_pending = True

    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGHUP, signal.SIGUSR2):
                stack.callback(signal.signal, number, signal.signal(number, on_signal))
        yield request
