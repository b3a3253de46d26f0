"""Runs each SDK in a process of its own, whose requests and pauses take place in the simulation's virtual time.

The two sides take turns, with one line of JSON each, so a run depends only on its seed. The simulation sends a call, or the response to
an event. The process replies with its new events: requests and pauses, each with an `id`, and at last `done` with the call's outcomes.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

HERE: Final = Path(__file__).resolve().parent
ROOT: Final = HERE.parents[2]

Message = dict[str, Any]
# Type checks would take most of the time, and `make lint` makes them.
_TRANSPILE: Final = ("node", ROOT / "sdk/typescript/node_modules/typescript/bin/tsc", "--noCheck", "--declaration", "false")


class CallerProcess:
    """One SDK, which makes one call at a time."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    async def call(self, call: Message, serve: Callable[[Message], Awaitable[Message]]) -> Any:
        """Make a call, answer its requests with `serve`, and return its outcomes."""
        outcomes = []

        def send(message: Message) -> None:
            assert self._process.stdout is not None
            print(json.dumps(message), file=self._process.stdin, flush=True)
            for event in json.loads(self._process.stdout.readline()):
                if "done" in event:
                    outcomes.append(event["done"])
                else:
                    tasks.create_task(respond(event))

        async def respond(event: Message) -> None:
            await asyncio.sleep(event.get("pause_s", 0))
            send({"id": event["id"]} | (await serve(event) if "url" in event else {}))

        async with asyncio.TaskGroup() as tasks:
            send(call)
        assert outcomes, "the call has not ended, although it waits for nothing"
        return outcomes[0]


@contextmanager
def open_callers() -> Iterator[dict[str, CallerProcess]]:
    """Start the SDKs, and yield them by language."""
    with ExitStack() as stack:
        built = stack.enter_context(tempfile.TemporaryDirectory())
        subprocess.run([*_TRANSPILE, "--project", ROOT / "sdk/typescript", "--outDir", built], check=True)

        def start(*command: str | Path) -> CallerProcess:
            environment = os.environ | {"PYTHONPATH": str(ROOT)}
            return CallerProcess(
                stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment))
            )

        yield {
            "python": start(sys.executable, "-P", HERE / "python_caller.py"),
            "typescript": start("node", HERE / "typescript_caller.cjs", built),
        }
