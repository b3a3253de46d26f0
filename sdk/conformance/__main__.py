"""Tests a worker against the worker protocol. Exits with 0 if it conforms, 1 if it broke a rule, and 2 if it could not be tested."""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import sys

from sdk.conformance import WorkerDidNotStart, check_worker
from sdk.conformance.scenarios import SCENARIOS
from tests.harness.process import NodeFailed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m sdk.conformance", description=__doc__)
    parser.add_argument("worker", help="the command that starts the worker, as one argument; see sdk/conformance/README.md")
    parser.add_argument("scenarios", nargs="*", metavar="scenario", help=f"run only these: {', '.join(SCENARIOS)}")
    arguments = parser.parse_args()
    try:
        command = shlex.split(arguments.worker)
    except ValueError as error:
        parser.error(f"cannot split the worker's command into words: {error}")
    if not command:
        parser.error('name the command that starts the worker, as in: make conformance WORKER="node my-worker.js"')
    if unknown := [name for name in arguments.scenarios if name not in SCENARIOS]:
        parser.error(f"unknown scenario {unknown[0]!r}; expected one of {', '.join(SCENARIOS)}")

    # Settings and an HTTP proxy that are meant for a real cluster must not apply to the suite's nodes.
    for name in [name for name in os.environ if name.startswith("WHEELSCHED_")]:
        del os.environ[name]
    os.environ["no_proxy"] = "*"
    # Workers have their own process groups, so they end only if the suite cleans up, as it does after Ctrl-C.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIG_IGN
    try:
        report = check_worker(command, arguments.scenarios, on_result=lambda result: print(result, flush=True))
    except WorkerDidNotStart as error:
        print(f"The worker did not start: {error}", file=sys.stderr)
        return 2
    except NodeFailed as error:
        print(f"The suite could not start its nodes: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    print(report.summary)
    return 0 if report.passed else 1


if __name__ == "__main__":
    sys.exit(main())
