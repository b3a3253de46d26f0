"""Handlers that hold a large variable and then fail, as during an outage of the service that they call."""

from __future__ import annotations

from wheelsched.worker import App

app = App(slots=1)


def fail(mib: int) -> None:
    download = b"x" * (mib << 20)
    raise ConnectionError(f"could not upload {len(download)} bytes")


@app.function("thread", name="fail")
def in_thread(mib: int) -> None:
    fail(mib)


@app.function("coroutine", name="fail")
async def in_coroutine(mib: int) -> None:
    fail(mib)


@app.function("process", name="fail", processes=True)
def in_process(mib: int) -> None:
    fail(mib)
