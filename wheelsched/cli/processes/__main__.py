"""`python -m wheelsched.cli.processes NAME [WITHOUT…]`: one node process, started by its parent as `child.py` describes.

NAME is only there for process listings. The other arguments are the nodes that a cluster's first start does not wait for.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator


def main() -> int:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    received = _lines_from_parent()
    lines = [next(received)]
    # Watch the parent before the imports, which take a second, and on a thread, because the event loop may be busy.
    threading.Thread(target=_follow_parent, args=(received, lines), name="parent", daemon=True).start()
    import msgspec
    import structlog

    from wheelsched.cli.processes.child import RELEASE_VARIABLE, REMOVED
    from wheelsched.cli.processes.serve import run_node
    from wheelsched.cli.shared.errors import USAGE, CommandFailed, failure_of
    from wheelsched.cli.shared.output import Output
    from wheelsched.core.same_release import release_mismatch
    from wheelsched.core.settings import Settings
    from wheelsched.runtime.system_calls import notify_systemd

    def load() -> Settings:
        return msgspec.json.decode(lines[-1], type=Settings)

    try:
        if mismatch := release_mismatch(os.environ.get(RELEASE_VARIABLE, "")):
            raise CommandFailed(mismatch, exit_code=USAGE)
        return run_node(load(), load, Output(as_json=False), without=tuple(sys.argv[2:]), if_removed=REMOVED)
    except Exception as error:
        if (failure := failure_of(error)) is None:
            structlog.get_logger().exception("process_failed")
            raise SystemExit(1) from error
        notify_systemd(f"X_ERROR={' '.join(failure.message.split())}")
        return failure.exit_code


def _lines_from_parent() -> Iterator[bytes]:
    """Yield the lines of standard input, and exit the process when the parent has gone, however it ended.

    Exiting is safe at any moment, because everything acknowledged is on disk.
    """
    rest = b""
    while chunk := os.read(0, 65_536):  # a thread that waits in `sys.stdin` would hold its lock when the interpreter exits
        *lines, rest = (rest + chunk).split(b"\n")
        yield from lines
    os._exit(1)


def _follow_parent(received: Iterator[bytes], lines: list[bytes]) -> None:
    for line in received:
        lines[-1] = line
        os.kill(os.getpid(), signal.SIGHUP)


if __name__ == "__main__":
    sys.exit(main())
