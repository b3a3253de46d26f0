"""A handler whose steps call the functions that its payload lists. It raises the error of the last one."""

from contextlib import suppress

from wheelsched.core.errors import PayloadTooLarge
from wheelsched.worker import App

app = App("http://127.0.0.1:1", wait_s=0.1, slots=1)


async def pay_async():
    pass


def pay_lazily():
    yield


def coroutine():
    (unstarted := pay_async()).close()  # Python would warn that it was never awaited.
    return unstarted


FUNCTIONS = {"coroutine": coroutine, "generator": pay_lazily, "large": lambda: "x" * 70_000, "expression": lambda: (each for each in ())}


def run_steps(job):
    *earlier, (name, kind) = job.payload
    for earlier_name, earlier_kind in earlier:
        with suppress(TypeError, PayloadTooLarge):
            job.step_blocking(earlier_name, FUNCTIONS[earlier_kind])
    job.step_blocking(name, FUNCTIONS[kind])


app.task("thread")(run_steps)
app.task("process", processes=True)(run_steps)
