"""A small worker that follows every named rule of the protocol with only the standard library. Read it as an example for a new SDK.

It uses the single endpoints, and one claim loop for each slot. `faulty.py` overrides its methods to plant faults.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import signal
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal
from urllib.parse import urlsplit

Json = dict[str, Any]
StopReason = Literal["cancel", "timeout", "shutdown", "lost"]
WAIT_S = 20
ABANDON_S = 10
RETRY_S = 0.2
LOG_LINES_MAX, LOG_LENGTH_MAX = 50, 1_000


class Fatal(Exception):
    """Raised by a handler to rule out a retry."""


class Rejected(Exception):
    """The node rejected a request, and sending it again would not help."""

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(f"{status}: {body.decode(errors='replace')}")
        self.status = status


@dataclass
class Attempt:
    """A claimed job. Its lease counts from `extended_at_s`, when its claim or its last successful heartbeat was sent."""

    job: Json
    extended_at_s: float
    handler: asyncio.Task[Json] | None = None
    stop_reason: StopReason | None = None
    abandoned: asyncio.Event = field(default_factory=asyncio.Event)
    is_acknowledged: bool = False
    has_skipped_work: bool = False
    checkpoint_number: int = 0
    log: list[Json] = field(default_factory=list)

    @property
    def path(self) -> str:
        return f"/v1/attempts/{self.job['lease_token']}"


async def http(method: str, url: str, body: bytes = b"", header_lines: str = "") -> tuple[int, dict[str, str], bytes]:
    """Send one request on a new connection. Return the status, headers and body."""
    parts = urlsplit(url)
    reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
    try:
        head = f"{method} {parts.path} HTTP/1.1\r\nHost: {parts.netloc}\r\nContent-Type: application/json\r\n"
        writer.write(f"{head}{header_lines}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        status_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().lower().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        return int(status_line.split()[1]), headers, await reader.readexactly(int(headers["content-length"]))
    finally:
        writer.close()


async def handle(payload: Any, attempt: Attempt, worker: Worker) -> Any:
    """The handler that the conformance suite expects."""
    job = attempt.job
    match payload:
        case {"action": "echo", "value": value}:
            return value
        case {"action": "fail", "message": message, "times": times}:
            if job["attempt"] <= times:
                raise SystemExit(message) if payload.get("crash") else RuntimeError(message)
            return job["attempt"]
        case {"action": "fatal", "message": message}:
            raise Fatal(message)
        case {"action": "large", "length": length}:
            return object() if payload.get("unencodable") else "x" * length
        case {"action": "count", "to": to}:
            if payload.get("reset"):
                await worker.save_checkpoint(attempt, 0)
            await worker.save_checkpoint(attempt, count := job.get("checkpoint", 0) + 1)
            if count < to:
                raise RuntimeError("not yet")
            return {"count": count, "redelivered": job.get("redelivered", False)}
        case {"action": "log", "lines": lines, "length": length}:
            for number in range(1, lines + 1):
                worker.log(attempt, str(number).ljust(length))
            raise Fatal("logged")
        case {"action": "hold", "url": url}:
            if payload.get("acknowledge"):
                await worker.acknowledge(attempt)
            return await hold(url, payload.get("on_stop"), attempt, worker)
    raise Fatal(f"unknown payload: {payload!r}")


async def hold(url: str, on_stop: str | None, attempt: Attempt, worker: Worker) -> None:
    request = asyncio.create_task(http("GET", url))
    try:
        await (asyncio.shield(request) if on_stop == "ignore" else request)
    except asyncio.CancelledError:
        match on_stop:
            case "ignore":
                await request
            case "swallow":
                with suppress(asyncio.CancelledError):
                    worker.start_step(attempt)
            case "wrap":
                raise RuntimeError("the request failed") from None
            case _:
                raise


class Worker:
    def __init__(self) -> None:
        self.urls = os.environ["WHEELSCHED_URL"].split(",")
        self.queue = os.environ["CONFORMANCE_QUEUE"]
        self.slots = int(os.environ["CONFORMANCE_SLOTS"])
        self.lease_s = int(os.environ["CONFORMANCE_LEASE_S"])
        self.grace_s = int(os.environ["CONFORMANCE_GRACE_S"])
        self.stopping = asyncio.Event()

    async def run(self) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self.on_sigterm)
        await asyncio.gather(*(self.run_slot() for _ in range(self.slots)))

    def on_sigterm(self) -> None:
        self.stopping.set()

    async def run_slot(self) -> None:
        body = {"wait_s": WAIT_S, "lease_s": self.lease_s}
        while not self.stopping.is_set():
            claim_id = secrets.token_hex(12)
            header = f"Wheelsched-Claim-Id: {claim_id}\r\n"
            claim = self.call(f"/v1/queues/{self.queue}:claim", body, timeout_s=WAIT_S + 10, header_lines=header)
            sent_at_s = time.monotonic()
            match await first_of(claim, self.stopping.wait()):
                case {"jobs": [job]}:
                    with suppress(Rejected):  # The lease is stale, so the job is no longer this worker's.
                        await self.run_attempt(Attempt(job, sent_at_s))
                case True:  # The worker is stopping.
                    await self.abandon(claim_id)
                case _:  # A node that is shutting down responds at once.
                    await asyncio.sleep(sent_at_s + RETRY_S - time.monotonic())

    async def abandon(self, claim_id: str) -> None:
        """Give up a claim whose response may be on its way, so that its job uses no attempt."""
        with suppress(Rejected, TimeoutError):
            async with asyncio.timeout(2):
                await self.call("/v1/claims:abandon", {"claim_id": claim_id})

    async def run_attempt(self, attempt: Attempt) -> None:
        """Run the handler and report how it ended. Heartbeats continue until the node has that report."""
        await self.confirm(attempt)
        handler = asyncio.create_task(self.run_handler(attempt))
        watchers = [asyncio.create_task(watch(attempt)) for watch in (self.keep_lease, self.watch_timeout, self.watch_shutdown)]
        try:
            await first_of(asyncio.wait([handler]), attempt.abandoned.wait())
            if handler.done():
                await self.report(attempt, handler.result())
        finally:
            for watcher in watchers:
                watcher.cancel()

    async def confirm(self, attempt: Attempt) -> None:
        """The lease began at some time after the claim was sent. If little of it may be left, extend it first."""
        while self.lease_left_s(attempt) < self.lease_s / 2:
            await self.heartbeat(attempt)

    async def run_handler(self, attempt: Attempt) -> Json:
        """Return the completion that the handler's own ending calls for."""
        attempt.handler = asyncio.current_task()
        try:
            self.start_step(attempt)
            return self.success(await handle(await self.payload_of(attempt.job), attempt, self))
        except BaseException as error:  # Not even SystemExit may end the worker.
            return self.failure(error) | {"log": attempt.log}

    def success(self, result: Any) -> Json:
        try:
            json.dumps(result, allow_nan=False)
        except (TypeError, ValueError, RecursionError) as error:
            return self.without_details("succeeded", str(error))
        return {"outcome": "succeeded", "result": result}

    def failure(self, error: BaseException) -> Json:
        outcome = "fatal_failure" if isinstance(error, Fatal) else "retryable_failure"
        return {"outcome": outcome, "error": {"type": type(error).__name__, "message": str(error)}}

    def stop(self, attempt: Attempt, reason: StopReason) -> None:
        """Cancel the handler. The first reason decides the outcome, unless the lease is lost."""
        if attempt.stop_reason is None and attempt.handler not in (None, asyncio.current_task()):
            attempt.handler.cancel()
        if attempt.stop_reason is None or reason == "lost":
            attempt.stop_reason = reason
        if reason != "cancel":
            asyncio.get_running_loop().call_later(ABANDON_S, attempt.abandoned.set)

    async def report(self, attempt: Attempt, completion: Json) -> None:
        """Tell the node how the attempt ended. After a stop, any error counts as that stop, unless it is fatal."""
        is_done = completion["outcome"] == "succeeded" and not attempt.has_skipped_work
        reason = attempt.stop_reason
        if reason == "lost":
            return
        if reason is None or is_done or (completion["outcome"] == "fatal_failure" and reason != "cancel"):
            await self.complete(attempt.path, completion)
        elif reason == "cancel":
            await self.complete(attempt.path, {"outcome": "cancelled"})
        elif reason == "timeout":
            outcome = "fatal_failure" if attempt.is_acknowledged else "retryable_failure"
            await self.complete(attempt.path, {"outcome": outcome, "error": "timed out", "log": attempt.log})
        else:
            await self.release(attempt)  # The node makes an acknowledged attempt's job DEAD instead.

    def start_step(self, attempt: Attempt) -> None:
        """Refuse new work after a stop. The attempt then cannot succeed, even if the handler catches the error."""
        if attempt.stop_reason is not None:
            attempt.has_skipped_work = True
            raise asyncio.CancelledError

    async def acknowledge(self, attempt: Attempt) -> None:
        self.start_step(attempt)
        response = await self.call(f"{attempt.path}:acknowledge", {})
        attempt.is_acknowledged = True
        if response["cancel_requested"]:
            self.stop(attempt, "cancel")
        self.start_step(attempt)

    async def save_checkpoint(self, attempt: Attempt, state: Any) -> None:
        attempt.checkpoint_number += 1
        number = f"Wheelsched-Checkpoint-Number: {attempt.checkpoint_number}\r\n"
        await self.call(f"{attempt.path}:checkpoint", {"state": state}, header_lines=number)

    def log(self, attempt: Attempt, message: str) -> None:
        """Keep the first and the last lines, few and short enough for one request."""
        lines = attempt.log
        lines.append({"number": lines[-1]["number"] + 1 if lines else 1, "message": message[:LOG_LENGTH_MAX]})
        if len(lines) > LOG_LINES_MAX:
            del lines[LOG_LINES_MAX // 2]

    async def payload_of(self, job: Json) -> Any:
        return await self.call(f"/v1/blobs/{job['payload_ref']}") if "payload_ref" in job else job["payload"]

    async def keep_lease(self, attempt: Attempt) -> None:
        """Send heartbeats until the lease is lost."""
        with suppress(Rejected, TimeoutError):
            while True:
                await asyncio.sleep(attempt.extended_at_s + self.lease_s / 3 - time.monotonic())
                async with asyncio.timeout(self.lease_left_s(attempt)):
                    await self.heartbeat(attempt)
        self.stop(attempt, "lost")

    def lease_left_s(self, attempt: Attempt) -> float:
        return attempt.extended_at_s + self.lease_s - time.monotonic()

    async def heartbeat(self, attempt: Attempt) -> None:
        sent_at_s = time.monotonic()
        response = await self.send_heartbeat(attempt.path)
        attempt.extended_at_s = sent_at_s
        if response["cancel_requested"]:
            self.stop(attempt, "cancel")

    async def send_heartbeat(self, path: str) -> Json:
        return await self.call(f"{path}:heartbeat", {}, timeout_s=self.lease_s / 3, is_urgent=True)

    async def watch_timeout(self, attempt: Attempt) -> None:
        await asyncio.sleep(attempt.job["timeout_s"])
        self.stop(attempt, "timeout")

    async def watch_shutdown(self, attempt: Attempt) -> None:
        await self.stopping.wait()
        await asyncio.sleep(self.grace_s)
        self.stop(attempt, "shutdown")

    async def release(self, attempt: Attempt) -> None:
        await self.call(f"{attempt.path}:release", {})

    async def complete(self, path: str, completion: Json) -> None:
        try:
            await self.call(f"{path}:complete", completion)
        except Rejected as error:
            if error.status not in (400, 413):
                raise
            await self.call(f"{path}:complete", self.without_details(completion["outcome"], str(error)))

    def without_details(self, outcome: str, why: str) -> Json:
        return {"outcome": outcome, "error": {"type": "ResultRefused" if outcome == "succeeded" else "ErrorRefused", "message": why}}

    async def call(
        self, path: str, body: Json | None = None, *, timeout_s: float = 30, is_urgent: bool = False, header_lines: str = ""
    ) -> Any:
        """POST `body`, or GET if there is none, until a node accepts or rejects it. An urgent call does not wait for `Retry-After`."""
        method, content = ("GET", b"") if body is None else ("POST", json.dumps(body).encode())
        while True:
            url, wait_s = self.urls[0], RETRY_S
            with suppress(OSError, EOFError):  # including a timeout
                async with asyncio.timeout(timeout_s):
                    status, headers, response = await http(method, url + path, content, header_lines)
                if status < 300:
                    return self.decode(response)
                if self.is_final(status, response):
                    raise Rejected(status, response)
                if not is_urgent:
                    wait_s = self.retry_after_s(headers)
            self.leave(url)
            await asyncio.sleep(wait_s)

    def is_final(self, status: int, body: bytes) -> bool:
        """Return whether sending a failed request again is pointless. A proxy's own 404 or 409 lacks the node's problem code."""
        if status in (404, 409):
            with suppress(ValueError, LookupError, TypeError):
                return json.loads(body)["code"] in ("not-found", "stale-lease")
            return False
        return status < 500 and status not in (401, 403, 429)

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
