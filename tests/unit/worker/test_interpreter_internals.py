"""Tests each of the worker's assumptions about CPython's internals. docs/contributing/dependencies.md lists them.

This needs only the light SDK's packages, so that it is cheap to run on every supported version:

    python -m unittest tests.unit.worker.test_interpreter_internals
"""

import asyncio
import subprocess
import threading
import unittest
from contextlib import suppress
from unittest.mock import patch

import pytest

from wheelsched.worker.attempt.steps import RunningStep, Steps
from wheelsched.worker.host import waits


async def in_group(*works):
    async with asyncio.TaskGroup() as group:
        for work in works:
            group.create_task(work)


async def gathered(work):
    await asyncio.gather(work)


async def wait_for_waits(add, condition):
    async with asyncio.timeout(60):
        while True:
            add(found := waits.Waits())
            if condition(found):
                return
            await asyncio.sleep(0.001)


class TestInterpreterInternals(unittest.TestCase):
    @pytest.mark.slow
    def test_a_step_sees_which_module_cancels_it(self):
        async def fail():
            raise ConnectionError

        def step():
            return RunningStep("step", Steps(), lambda: False).guard(asyncio.Event().wait())

        async def main():
            with suppress(ExceptionGroup):
                await asyncio.create_task(in_group(step(), fail()))
            with suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await step()
            return await asyncio.sleep(0, asyncio.create_task(step()))

        with patch.object(RunningStep, "defer", return_value=False) as defer:
            asyncio.run(main())
        assert [call.args[0] for call in defer.call_args_list] == ["asyncio.taskgroups", "asyncio.timeouts", "asyncio.runners"]

    def test_the_call_and_the_thread_behind_a_task_are_found(self):
        async def main(wrap):
            task = asyncio.create_task(wrap(asyncio.to_thread((done := threading.Event()).wait)))
            try:
                await wait_for_waits(lambda found: found.add_future(task), lambda found: waits.threads_by_call().keys() & found.calls)
            finally:
                done.set()
                await task

        for wrap in (lambda work: work, in_group, gathered, lambda work: asyncio.wait_for(work, 600)):
            asyncio.run(main(wrap))

    def test_the_program_that_a_thread_waits_for_is_found(self):
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as program:
            (thread := threading.Thread(target=program.wait)).start()
            asyncio.run(wait_for_waits(lambda found: found.add_thread(thread), lambda found: program in found.programs))
        thread.join()

    def test_a_threads_own_event_loop_is_followed(self):
        done = threading.Event()
        (thread := threading.Thread(target=asyncio.run, args=(asyncio.to_thread(done.wait),))).start()
        try:
            asyncio.run(wait_for_waits(lambda found: found.add_thread(thread), lambda found: found.calls))
        finally:
            done.set()
            thread.join()
