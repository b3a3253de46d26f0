"""The Python SDK as a worker under test. The README in the parent folder has the contract."""

import os
from typing import Any

import aiohttp

from wheelsched.worker import App, Fatal, Job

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
                raise RuntimeError(message)
            return job.attempt
        case {"action": "fatal", "message": message}:
            raise Fatal(message)
        case {"action": "large", "length": length}:
            return "x" * length
        case {"action": "count", "to": to}:
            await job.save_checkpoint(count := (job.checkpoint or 0) + 1)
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
            async with aiohttp.request("GET", url, timeout=aiohttp.ClientTimeout()):
                return None
    raise Fatal(f"unknown payload: {job.payload!r}")


if __name__ == "__main__":
    app.run()
