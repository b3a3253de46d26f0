"""Takes the place of a worker that was started as process 1, as in a container, and runs that worker as its child.

Process 1 gets only the signals that it handles, and inherits every orphan. A worker cannot reap those, because it might collect a child
that a handler is about to wait for. This file is run as a script, so it imports only the standard library.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from typing import Final, NoReturn

_FORWARDED: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
_AWAITED: Final = (*_FORWARDED, signal.SIGCHLD)


def become_init(command: Sequence[str]) -> NoReturn:
    """Replace this process with `main`. A signal that is blocked stays pending across `exec`, even in process 1."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    if getattr(sys, "frozen", False):  # The single executable cannot run a script.
        sys.exit(main([sys.executable, *sys.argv[1:]]))
    os.execv(sys.executable, [sys.executable, "-I", "-S", __file__, *command])


def main(command: Sequence[str]) -> int:
    """Run `command`, forward signals to it and reap orphans. Return its exit status as a shell would."""
    child = os.posix_spawn(command[0], list(command), os.environ, setsigmask=())
    while True:
        if (number := signal.sigwait(_AWAITED)) != signal.SIGCHLD:
            os.kill(child, number)
            continue
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                status = os.waitstatus_to_exitcode(ended[1])
                return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
