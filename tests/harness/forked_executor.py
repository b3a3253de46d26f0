"""Lets a forked node fork its first callback executor too, because a real start spends most of a second on imports.

The fork is made before the node has any thread or open store, and waits until the node asks for an executor. It then runs the real
`main`, as the node's child. Any further executor starts as usual.
"""

import asyncio
import os
import signal
import sys
import traceback

from wheelsched.executor.__main__ import main

# Add this to the `environment` of a `NodeProcess`.
FORKED_EXECUTOR = {"FORKED_NODE_PATCH": f"import {__name__} as module; module.install()"}


def install():
    spares, start_process = [_ForkedExecutor()], asyncio.create_subprocess_exec

    async def start(*command, **options):
        return spares.pop() if spares and command[-1] == "wheelsched.executor" else await start_process(*command, **options)

    asyncio.create_subprocess_exec = start


class _ForkedExecutor:
    """The part of `asyncio.subprocess.Process` and of its `stdin` that the node uses."""

    def __init__(self):
        reader, self._writer = os.pipe()
        self.pid, self.returncode, self.stdin = os.fork(), None, self
        if self.pid == 0:
            os.close(self._writer)
            _run(reader)
        os.close(reader)

    def write(self, data):
        os.write(self._writer, data)

    async def drain(self):
        pass

    async def wait(self):
        while self.returncode is None:
            await asyncio.sleep(0.1)
            has_ended, status = os.waitpid(self.pid, os.WNOHANG)  # noqa: ASYNC222
            if has_ended:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def send_signal(self, number):
        if self.returncode is None:
            os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def _run(reader):
    try:
        os.dup2(reader, 0)
        with open(0) as sys.stdin:
            if sys.stdin.buffer.peek():  # The input ends if the node exits without having needed an executor.
                main()
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(1)
