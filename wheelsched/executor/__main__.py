"""`python -m wheelsched.executor`: started by a node, with its settings as one line of JSON on standard input."""

from __future__ import annotations

import os
import signal
import sys
import threading


def main() -> None:
    # A reload signal would kill the process before its handler is installed, and there is nothing to reload yet.
    if sys.platform != "win32":
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    line = sys.stdin.buffer.readline()
    pipe = sys.stdin.fileno()
    if sys.platform == "win32":  # Loading a DLL can block while another thread is reading standard input.
        pipe = os.dup(pipe)
        os.dup2(os.open(os.devnull, os.O_RDONLY), sys.stdin.fileno())
    # Watch the node before the imports, which take a second. Otherwise the next node on this machine, which uses the same socket, could
    # give jobs to an orphaned executor. The watcher is a thread, because the event loop may be busy.
    threading.Thread(target=_end_with_node, args=(pipe,), name="node", daemon=True).start()
    from wheelsched.executor.process_setup import run

    run(line)


def _end_with_node(pipe: int) -> None:
    while os.read(pipe, 4_096):
        signal.raise_signal(signal.SIGTERM)  # On Windows, the node cannot send this signal, and writes a line instead.
    os._exit(1)


if __name__ == "__main__":
    main()
