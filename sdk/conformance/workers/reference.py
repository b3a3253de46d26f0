"""A small worker that follows the whole protocol with only the standard library. Read it as an example for a new SDK.

It uses the single endpoints, and one claim loop for each slot. `faulty.py` overrides its methods to plant faults.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

Json = dict[str, Any]
WAIT_S = 20
RETRY_S = 0.2
LOG_LINES_MAX, LOG_LENGTH_MAX = 50, 1_000


class Fatal(Exception):
    """Raised by a handler to rule out a retry."""


class Rejected(Exception):
    """The node rejected a request, and sending it again would not help."""

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(f"{status}: {body.decode(errors='replace')}")
        self.status = status


async def http(method: str, url: str, body: bytes = b"") -> tuple[int, dict[str, str], bytes]:
    """Send one request on a new connection, which is closed if the task is cancelled. Return the status, headers and body."""
    parts = urlsplit(url)
    reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
    try:
        head = f"{method} {parts.path} HTTP/1.1\r\nHost: {parts.netloc}\r\nContent-Type: application/json\r\n"
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        status_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().lower().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        return int(status_line.split()[1]), headers, await reader.readexactly(int(headers["content-length"]))
    finally:
        writer.close()


def is_final(status: int, body: bytes) -> bool:
    """Return whether sending a failed request again is pointless. A proxy's own 404 or 409 lacks the node's problem code."""
    if status in (404, 409):
        with suppress(ValueError, LookupError, TypeError):
            return json.loads(body)["code"] in ("not-found", "stale-lease")
        return False
    return status < 500 and status not in (401, 403, 429)


async def handle(payload: Any, job: Json, worker: Worker) -> Any:
    """The handler that the conformance suite expects."""
    attempt = job["attempt"]
    match payload:
        case {"action": "echo", "value": value}:
            return value
        case {"action": "fail", "message": message, "times": times}:
            if attempt <= times:
                raise RuntimeError(message)
            return attempt
        case {"action": "fatal", "message": message}:
            raise Fatal(message)
        case {"action": "large", "length": length}:
            return "x" * length
        case {"action": "count", "to": to}:
            await worker.save_checkpoint(job, count := job.get("checkpoint", 0) + 1)
            if count < to:
                raise RuntimeError("not yet")
            return {"count": count, "redelivered": job.get("redelivered", False)}
        case {"action": "log", "lines": lines, "length": length}:
            for number in range(1, lines + 1):
                worker.log(job, str(number).ljust(length))
            raise Fatal("logged")
        case {"action": "hold", "url": url}:
            if payload.get("acknowledge"):
                await worker.acknowledge(job)
            await http("GET", url)
            return None
    raise Fatal(f"unknown payload: {payload!r}")


class Worker:
    def __init__(self) -> None:
        self.urls = os.environ["WHEELSCHED_URL"].split(",")
        self.queue = os.environ["CONFORMANCE_QUEUE"]
        self.slots = int(os.environ["CONFORMANCE_SLOTS"])
        self.lease_s = int(os.environ["CONFORMANCE_LEASE_S"])
        self.grace_s = int(os.environ["CONFORMANCE_GRACE_S"])
        self.stopping = asyncio.Event()

    async def run(self) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self.stopping.set)
        await asyncio.gather(*(self.run_slot() for _ in range(self.slots)))

    async def run_slot(self) -> None:
        body = {"wait_s": WAIT_S, "lease_s": self.lease_s}
        while not self.stopping.is_set():
            claim = self.call(f"/v1/queues/{self.queue}:claim", body, timeout_s=WAIT_S + 10)
            sent_at_s = time.monotonic()
            response = await first_of(claim, self.stopping.wait())
            for job in response["jobs"] if isinstance(response, dict) else ():
                if await self.is_still_leased(job, age_s=time.monotonic() - sent_at_s):
                    await self.run_job(job)

    async def is_still_leased(self, job: Json, *, age_s: float) -> bool:
        """The lease began at some time after the claim was sent. If little of it may be left, ask the node."""
        try:
            if age_s > self.lease_s / 2:
                await self.heartbeat(f"/v1/attempts/{job['lease_token']}")
        except Rejected:
            return False
        return True

    async def run_job(self, job: Json) -> None:
        """Run the handler until it ends or something stops it, and tell the node what happened."""
        path = f"/v1/attempts/{job['lease_token']}"
        end = await first_of(self.run_handler(job), self.keep_lease(path), self.wait_timeout(job), self.wait_grace_period())
        with suppress(Rejected):  # the lease is stale, so the job is no longer this worker's
            if end == "release":
                await self.release(path)
            elif end != "lost":
                await self.complete(path, end)

    async def run_handler(self, job: Json) -> Json:
        try:
            return {"outcome": "succeeded", "result": await handle(await self.payload_of(job), job, self)}
        except Exception as error:
            outcome = "fatal_failure" if isinstance(error, Fatal) else "retryable_failure"
            return {"outcome": outcome, "error": str(error), "log": job.get("log", [])}

    async def acknowledge(self, job: Json) -> None:
        await self.call(f"/v1/attempts/{job['lease_token']}:acknowledge", {})
        job["is_acknowledged"] = True

    async def save_checkpoint(self, job: Json, state: Any) -> None:
        await self.call(f"/v1/attempts/{job['lease_token']}:checkpoint", {"state": state})

    def log(self, job: Json, message: str) -> None:
        """Keep the first and the last lines, few and short enough for one request."""
        lines = job.setdefault("log", [])
        lines.append({"number": lines[-1]["number"] + 1 if lines else 1, "message": message[:LOG_LENGTH_MAX]})
        if len(lines) > LOG_LINES_MAX:
            del lines[LOG_LINES_MAX // 2]

    async def payload_of(self, job: Json) -> Any:
        return await self.call(f"/v1/blobs/{job['payload_ref']}") if "payload_ref" in job else job["payload"]

    async def keep_lease(self, path: str) -> Json | str:
        """Send heartbeats until the job is cancelled or the lease is lost."""
        extended_at_s = time.monotonic()
        while True:
            await asyncio.sleep(self.lease_s / 3)
            sent_at_s = time.monotonic()
            try:
                async with asyncio.timeout(self.lease_left_s(extended_at_s)):
                    if await self.heartbeat(path):
                        return {"outcome": "cancelled"}
            except (Rejected, TimeoutError):
                return "lost"
            extended_at_s = sent_at_s

    def lease_left_s(self, extended_at_s: float) -> float:
        return extended_at_s + self.lease_s - time.monotonic()

    async def heartbeat(self, path: str) -> bool:
        """Extend the lease, and return whether the job has been cancelled."""
        return (await self.call(f"{path}:heartbeat", {}, timeout_s=self.lease_s / 3, is_urgent=True))["cancel_requested"]

    async def wait_timeout(self, job: Json) -> Json:
        await asyncio.sleep(job["timeout_s"])
        return {"outcome": "fatal_failure" if job.get("is_acknowledged") else "retryable_failure", "error": "timed out"}

    async def wait_grace_period(self) -> str:
        await self.stopping.wait()
        await asyncio.sleep(self.grace_s)
        return "release"

    async def release(self, path: str) -> None:
        await self.call(f"{path}:release", {})

    async def complete(self, path: str, completion: Json) -> None:
        try:
            await self.call(f"{path}:complete", completion)
        except Rejected as error:
            if error.status != 413:
                raise
            await self.call(f"{path}:complete", self.without_result(completion, str(error)))

    def without_result(self, completion: Json, why: str) -> Json:
        return {"outcome": completion["outcome"], "error": {"type": "ResultRefused", "message": why}}

    async def call(self, path: str, body: Json | None = None, *, timeout_s: float = 30, is_urgent: bool = False) -> Any:
        """POST `body`, or GET if there is none, until a node accepts or rejects it. An urgent call does not wait for `Retry-After`."""
        method, content = ("GET", b"") if body is None else ("POST", json.dumps(body).encode())
        while True:
            url, wait_s = self.urls[0], RETRY_S
            with suppress(OSError, EOFError):  # including a timeout
                async with asyncio.timeout(timeout_s):
                    status, headers, response = await http(method, url + path, content)
                if status < 300:
                    return self.decode(response)
                if is_final(status, response):
                    raise Rejected(status, response)
                if not is_urgent:
                    wait_s = self.retry_after_s(headers)
            self.leave(url)
            await asyncio.sleep(wait_s)

    def decode(self, response: bytes) -> Any:
        return json.loads(response)

    def retry_after_s(self, headers: dict[str, str]) -> float:
        return float(headers.get("retry-after", RETRY_S))

    def leave(self, url: str) -> None:
        """Move on to the next node, unless another call that failed has already done so."""
        if self.urls[0] == url:
            self.urls.append(self.urls.pop(0))


async def first_of(*coroutines: Any) -> Any:
    """Return the result of the coroutine that ends first, once the others have been cancelled. In a tie, the earlier argument wins."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    return next(task for task in tasks if task in done).result()


if __name__ == "__main__":
    asyncio.run(Worker().run())
