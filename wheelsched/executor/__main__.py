"""`python -m wheelsched.executor`: started by a node, with its settings as one line of JSON on standard input."""

from __future__ import annotations

import os
import signal
import sys
import threading


def main() -> None:
    # A reload signal would kill the process before its handler is installed, and there is nothing to reload yet.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    line = sys.stdin.buffer.readline()
    # Watch the node before the imports, which take a second. Otherwise the next node on this machine, which uses the same socket, could
    # give jobs to an orphaned executor. The watcher is a thread, because the event loop may be busy.
    threading.Thread(target=_end_with_node, name="node", daemon=True).start()
    from wheelsched.executor.process_setup import run

    run(line)


def _end_with_node() -> None:
    while os.read(sys.stdin.fileno(), 4_096):
        pass
    os._exit(1)


if __name__ == "__main__":
    main()
