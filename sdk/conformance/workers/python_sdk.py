"""The Python SDK as a worker under test. The README in the parent folder has the contract."""

import asyncio
import os
from contextlib import suppress
from typing import Any

import aiohttp

from wheelsched.worker import App, Fatal, Job, Retry, Stopped

app = App(
    slots=int(os.environ["CONFORMANCE_SLOTS"]),
    lease_s=int(os.environ["CONFORMANCE_LEASE_S"]),
    grace_s=int(os.environ["CONFORMANCE_GRACE_S"]),
)


@app.task(os.environ["CONFORMANCE_QUEUE"])
async def handle(job: Job) -> Any:
    match job.payload:
        case {"action": "echo", "value": value}:
            return value
        case {"action": "fail", "message": message, "times": times}:
            if job.attempt <= times:
                raise SystemExit(message) if job.payload.get("crash") else RuntimeError(message)
            return job.attempt
        case {"action": "fatal", "message": message}:
            raise Fatal(message)
        case {"action": "large", "length": length}:
            return object() if job.payload.get("unencodable") else "x" * length
        case {"action": "count", "to": to}:
            count = (job.checkpoint or 0) + 1
            if job.payload.get("reset"):
                await job.save_checkpoint(0)
            await job.save_checkpoint(count)
            if count < to:
                raise RuntimeError("not yet")
            return {"count": count, "redelivered": job.redelivered}
        case {"action": "log", "lines": lines, "length": length}:
            for number in range(1, lines + 1):
                job.log(str(number).ljust(length))
            raise Fatal("logged")
        case {"action": "hold", "url": url}:
            if job.payload.get("acknowledge"):
                await job.acknowledge()
            return await hold(job, url, job.payload.get("on_stop"))
    raise Fatal(f"unknown payload: {job.payload!r}")


async def hold(job: Job, url: str, on_stop: str | None) -> None:
    async def fetch() -> None:
        async with aiohttp.request("GET", url, timeout=aiohttp.ClientTimeout()):
            pass

    request = asyncio.create_task(fetch())
    try:
        await (asyncio.shield(request) if on_stop == "ignore" else request)
    except asyncio.CancelledError:
        match on_stop:
            case "ignore":
                await request
            case "swallow":
                with suppress(Stopped, asyncio.CancelledError):
                    await job.step("next", lambda: asyncio.sleep(0))
            case "return":
                return
            case "wrap":
                raise RuntimeError("the request failed") from None
            case "retry":
                raise Retry(after_s=60) from None
            case _:
                raise


if __name__ == "__main__":
    app.run()
