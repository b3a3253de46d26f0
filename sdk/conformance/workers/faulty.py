"""The reference worker with one planted fault, which shows that the suite catches it: `python faulty.py NoHeartbeats`."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time
from contextlib import suppress
from typing import Any

from reference import Attempt, Json, Rejected, StopReason, Worker, http

FOREVER_S = 86_400


class NoHeartbeats(Worker):
    async def keep_lease(self, attempt: Attempt) -> None:
        pass


class TrustsOldClaims(Worker):
    async def confirm(self, attempt: Attempt) -> None:
        attempt.extended_at_s = time.monotonic()


class NoBlobs(Worker):
    async def payload_of(self, job: Json) -> Any:
        return job.get("payload")


class LossyIntegers(Worker):
    def decode(self, response: bytes) -> Any:
        return json.loads(response, parse_int=lambda digits: int(float(digits)))


class RejectsUnknownFields(Worker):
    def decode(self, response: bytes) -> Any:
        document = super().decode(response)
        if "jobs" in document and len(document) > 1:
            raise ValueError(f"unexpected fields in {list(document)}")
        return document


class MisspellsAField(Worker):
    async def complete(self, path: str, completion: Json) -> None:
        await super().complete(path, {"outcome": completion["outcome"], "results": completion.get("result")})


class DropsResults(Worker):
    async def complete(self, path: str, completion: Json) -> None:
        await super().complete(path, {"outcome": completion["outcome"]})


class NeverRetriesJobs(Worker):
    async def complete(self, path: str, completion: Json) -> None:
        await super().complete(path, completion | {"outcome": completion["outcome"].replace("retryable", "fatal")})


class GivesUpAfterOneHeartbeat(Worker):
    async def send_heartbeat(self, path: str) -> Json:
        status, _, response = await http("POST", f"{self.urls[0]}{path}:heartbeat", b"{}")
        if status != 200:
            raise Rejected(status, response)
        return self.decode(response)


class IgnoresStaleLeases(Worker):
    async def send_heartbeat(self, path: str) -> Json:
        with suppress(Rejected):
            return await super().send_heartbeat(path)
        return {"cancel_requested": False}


class NeverExpiresLeases(Worker):
    def lease_left_s(self, attempt: Attempt) -> float:
        return FOREVER_S


class IgnoresCancellation(Worker):
    async def send_heartbeat(self, path: str) -> Json:
        return await super().send_heartbeat(path) | {"cancel_requested": False}


class IgnoresTimeouts(Worker):
    async def watch_timeout(self, attempt: Attempt) -> None:
        pass


class CompletesOnce(Worker):
    async def complete(self, path: str, completion: Json) -> None:
        with suppress(OSError, EOFError):
            await http("POST", f"{self.urls[0]}{path}:complete", json.dumps(completion).encode())


class FailsOversizedResults(Worker):
    def without_details(self, outcome: str, why: str) -> Json:
        return {"outcome": "fatal_failure", "error": why}


class IgnoresRetryAfter(Worker):
    def retry_after_s(self, headers: dict[str, str]) -> float:
        return 0


class CrashesOnOverload(Worker):
    def retry_after_s(self, headers: dict[str, str]) -> float:
        raise RuntimeError("the node is overloaded")


class NoFailover(Worker):
    def leave(self, url: str) -> None:
        pass


class NoGracePeriod(Worker):
    async def watch_shutdown(self, attempt: Attempt) -> None:
        await self.stopping.wait()
        self.stop(attempt, "shutdown")


class NoRelease(Worker):
    async def release(self, attempt: Attempt) -> None:
        pass


class AcknowledgesOnce(Worker):
    async def acknowledge(self, attempt: Attempt) -> None:
        await http("POST", f"{self.urls[0]}{attempt.path}:acknowledge", b"{}")


class RunsCancelledWork(Worker):
    async def acknowledge(self, attempt: Attempt) -> None:
        await self.call(f"{attempt.path}:acknowledge", {})
        attempt.is_acknowledged = True


class RetriesAcknowledgedTimeouts(Worker):
    async def acknowledge(self, attempt: Attempt) -> None:
        await super().acknowledge(attempt)
        attempt.is_acknowledged = False


class RetriesAcknowledgedShutdowns(Worker):
    async def release(self, attempt: Attempt) -> None:
        if attempt.is_acknowledged:
            await self.complete(attempt.path, {"outcome": "retryable_failure"})
        else:
            await super().release(attempt)


class CheckpointsOnce(Worker):
    async def save_checkpoint(self, attempt: Attempt, state: Any) -> None:
        with suppress(OSError, EOFError):
            await http("POST", f"{self.urls[0]}{attempt.path}:checkpoint", json.dumps({"state": state}).encode())


class OmitsCheckpointNumbers(Worker):
    async def save_checkpoint(self, attempt: Attempt, state: Any) -> None:
        await self.call(f"{attempt.path}:checkpoint", {"state": state})


class RepeatsCheckpointNumbers(Worker):
    async def save_checkpoint(self, attempt: Attempt, state: Any) -> None:
        attempt.checkpoint_number = 0
        await super().save_checkpoint(attempt, state)


class KeepsOnlyTheFirstLines(Worker):
    def log(self, attempt: Attempt, message: str) -> None:
        if len(attempt.log) < 10:
            super().log(attempt, message)


class TrustsSwallowedStops(Worker):
    async def report(self, attempt: Attempt, completion: Json) -> None:
        attempt.has_skipped_work = False
        await super().report(attempt, completion)


class FailsWrappedStops(Worker):
    async def report(self, attempt: Attempt, completion: Json) -> None:
        if "error" in completion and completion["error"]["type"] != "CancelledError":
            attempt.stop_reason = None
        await super().report(attempt, completion)


class NoHeartbeatsAfterCancellation(Worker):
    async def heartbeat(self, attempt: Attempt) -> None:
        if attempt.stop_reason == "cancel":
            await asyncio.sleep(FOREVER_S)
        await super().heartbeat(attempt)


class NoHeartbeatsAfterSigterm(Worker):
    async def heartbeat(self, attempt: Attempt) -> None:
        if self.stopping.is_set():
            await asyncio.sleep(FOREVER_S)
        await super().heartbeat(attempt)


class OnlyClosesClaims(Worker):
    async def abandon(self, claim_id: str) -> None:
        pass


class DiesOfSecondSigterm(Worker):
    def on_sigterm(self) -> None:
        super().on_sigterm()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


class DiesOfPanics(Worker):
    def failure(self, error: BaseException) -> Json:
        if isinstance(error, SystemExit):
            raise error
        return super().failure(error)


class RetriesUnencodableResults(Worker):
    def success(self, result: Any) -> Json:
        return super().success(json.loads(json.dumps(result)))


class TimeoutStopsAllJobs(Worker):
    def __init__(self) -> None:
        super().__init__()
        self.attempts: list[Attempt] = []

    async def run_attempt(self, attempt: Attempt) -> None:
        self.attempts.append(attempt)
        await super().run_attempt(attempt)

    def stop(self, attempt: Attempt, reason: StopReason) -> None:
        for each in self.attempts if reason == "timeout" else [attempt]:
            super().stop(each, reason)


class CompletesFiveTimes(Worker):
    async def complete(self, path: str, completion: Json) -> None:
        for _ in range(5):
            with suppress(OSError, EOFError):
                status, _, _ = await http("POST", f"{self.urls[0]}{path}:complete", json.dumps(completion).encode())
                if status == 200:
                    return


class NoTimeLimits(Worker):
    async def call(self, path: str, body: Json | None = None, **options: Any) -> Any:
        return await super().call(path, body, **options | {"timeout_s": FOREVER_S})


class TrustsErrorPages(Worker):
    def is_final(self, status: int, body: bytes) -> bool:
        return status in (404, 409) or super().is_final(status, body)


if __name__ == "__main__":
    faults = {fault.__name__: fault for fault in Worker.__subclasses__()}
    if len(sys.argv) != 2 or sys.argv[1] not in faults:
        sys.exit(f"name one fault: {', '.join(faults)}")
    asyncio.run(faults[sys.argv[1]]().run())
