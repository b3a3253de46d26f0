"""Handlers that start programs, fork, leak or hang. Pool processes import them by name."""

from __future__ import annotations

import asyncio
import functools
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from typing import Any

from wheelsched.worker import Job

LEAKED: list[bytes] = []
SHARED: list[ProcessPoolExecutor] = []


def script(job: Job) -> str:
    """Return a shell script with a grandchild that ignores SIGTERM. That writes its pid to the file which the payload names."""
    return f"""sh -c 'trap "" TERM; echo $$ > {job.payload}.new; mv {job.payload}.new {job.payload}; exec sleep 600' & wait"""


def run_program(job: Job) -> str:
    subprocess.run(["sh", "-c", script(job)], check=False)
    return "the program has ended"


def run_in_new_session(job: Job) -> None:
    subprocess.run(["sh", "-c", script(job)], check=True, start_new_session=True)


def run_shell(job: Job) -> None:
    os.system(script(job))


def run_in_child(job: Job) -> None:
    child = multiprocessing.get_context("fork").Process(target=os.system, args=(script(job),))
    child.start()
    child.join()


def run_in_pool(job: Job) -> None:
    """The pool would replace a worker that is killed, and the idle one holds a lock that the pool needs in order to end."""
    context = multiprocessing.get_context("fork")
    started = context.Barrier(2)  # Python drops a signal that reaches a process just after its fork.
    with job.own(context.Pool(2, started.wait)) as pool:
        pool.map(os.system, [script(job)])


async def await_program(job: Job) -> None:
    await (await asyncio.create_subprocess_shell(script(job))).wait()


async def await_program_in_child_tasks(job: Job) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.wait_for(asyncio.gather(await_program(job)), 600))


def await_program_in_own_loop(job: Job) -> None:
    asyncio.run(await_thread(job))


def read_from_own_program(job: Job) -> None:
    with job.own(subprocess.Popen(["sh", "-c", f"read _; {script(job)}"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)) as program:
        program.stdin.close()  # The script writes its file only once the job owns it.
        program.stdout.read()


def leave_own_program(job: Job) -> int:
    return job.own(subprocess.Popen(["sleep", "600"])).pid


async def await_thread(job: Job) -> None:
    await asyncio.to_thread(run_program, job)


def crash_beside_program(job: Job) -> None:
    subprocess.Popen(["sh", "-c", script(job)], close_fds=False)
    while not os.path.exists(job.payload):
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGKILL)


def terminate_children(job: Job) -> list[Any]:
    """Return how a forked child and a program end when they are signalled at once."""
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(5,))
    child.start()
    child.terminate()
    child.join()
    program = subprocess.Popen(["sleep", "5"])
    program.terminate()
    return [child.exitcode, program.wait()]


def fork_and_exit(job: Job) -> int:
    if (pid := os.fork()) == 0:
        sys.exit(7)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def use_shared_executor(job: Job) -> int:
    pid = SHARED[0].submit(os.getpid).result()
    while job.payload == "hang":
        job.progress(pid)
        job.raise_if_stopped()
        time.sleep(0.01)
    return pid


def leak(job: Job) -> int:
    LEAKED.append(b"x" * job.payload * 2**20)
    return os.getpid()


def show_progress(job: Job) -> None:
    job.progress({"done": 1})
    time.sleep(600)


def passing_through(function: Any) -> Any:
    @functools.wraps(function)
    def wrapper(job: Job) -> Any:
        return function(job)

    return wrapper


def running_to_completion(function: Any) -> Any:
    @functools.wraps(function)
    def wrapper(job: Job) -> Any:
        return asyncio.run(function(job))

    return wrapper


async def add(job: Job, amount: int = 1) -> int:
    await asyncio.sleep(0)
    return job.payload + amount


@passing_through
async def add_wrapped(job: Job) -> int:
    return await add(job)


@running_to_completion
async def add_in_own_loop(job: Job) -> int:
    return await add(job)


async def add_without_await(job: Job) -> Any:
    return add(job)


class Adder:
    async def __call__(self, job: Job) -> int:
        return await add(job)
