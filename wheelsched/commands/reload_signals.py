"""Catches the signals with which other crons are reloaded. By default they would end the worker, and so its commands."""

from __future__ import annotations

import os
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
    """Catch SIGUSR2, and also SIGHUP unless that means that the terminal has closed. Commands do not inherit a handler."""
    request = ReloadRequest()

    def on_signal(*_: object) -> None:
        request.is_pending = True

    numbers = [signal.SIGUSR2] if _has_terminal() else [signal.SIGUSR2, signal.SIGHUP]
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            for number in numbers:
                stack.callback(signal.signal, number, signal.signal(number, on_signal))
        yield request


def _has_terminal() -> bool:
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True
