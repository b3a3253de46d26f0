"""`python -m wheelsched.executor`: started by a node, with its settings as one line of JSON on standard input."""

from __future__ import annotations

import os
import signal
import sys
import threading


def main() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # it has read no file yet, and would die of being told to read them again
    line = sys.stdin.buffer.readline()
    # Before anything else is loaded, which takes a second: the next node on this machine has the same socket, and would give jobs to an
    # executor that is not its own. On a thread, for a loop may be busy.
    threading.Thread(target=_end_with_node, name="node", daemon=True).start()
    from wheelsched.executor.process import run

    run(line)


def _end_with_node() -> None:
    while os.read(sys.stdin.fileno(), 4_096):
        pass
    os._exit(1)


if __name__ == "__main__":
    main()
