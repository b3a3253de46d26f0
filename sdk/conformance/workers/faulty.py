"""The reference worker with one planted fault, which shows that the suite catches it: `python faulty.py NoHeartbeats`."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import suppress
from typing import Any

from reference import Json, Rejected, Worker, http

FOREVER_S = 86_400


class NoHeartbeats(Worker):
    async def keep_lease(self, path: str) -> Json | str:
        return await asyncio.sleep(FOREVER_S, "lost")


class TrustsOldClaims(Worker):
    async def is_still_leased(self, job: Json, *, age_s: float) -> bool:
        return True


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
    async def heartbeat(self, path: str) -> bool:
        status, _, response = await http("POST", f"{self.urls[0]}{path}:heartbeat", b"{}")
        if status != 200:
            raise Rejected(status, response)
        return self.decode(response)["cancel_requested"]


class IgnoresStaleLeases(Worker):
    async def heartbeat(self, path: str) -> bool:
        with suppress(Rejected):
            return await super().heartbeat(path)
        return False


class NeverExpiresLeases(Worker):
    def lease_left_s(self, extended_at_s: float) -> float:
        return FOREVER_S


class IgnoresCancellation(Worker):
    async def heartbeat(self, path: str) -> bool:
        await super().heartbeat(path)
        return False


class IgnoresTimeouts(Worker):
    async def wait_timeout(self, job: Json) -> Json:
        return await super().wait_timeout({"timeout_s": FOREVER_S})


class CompletesOnce(Worker):
    async def complete(self, path: str, completion: Json) -> None:
        with suppress(OSError, EOFError):
            await http("POST", f"{self.urls[0]}{path}:complete", json.dumps(completion).encode())


class FailsOversizedResults(Worker):
    def without_result(self, completion: Json, why: str) -> Json:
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
    async def wait_grace_period(self) -> str:
        await self.stopping.wait()
        return "release"


class NoRelease(Worker):
    async def release(self, path: str) -> None:
        pass


class AcknowledgesOnce(Worker):
    async def acknowledge(self, job: Json) -> None:
        await http("POST", f"{self.urls[0]}/v1/attempts/{job['lease_token']}:acknowledge", b"{}")


class RetriesAcknowledgedTimeouts(Worker):
    async def wait_timeout(self, job: Json) -> Json:
        return await super().wait_timeout({"timeout_s": job["timeout_s"]})


class CheckpointsOnce(Worker):
    async def save_checkpoint(self, job: Json, state: Any) -> None:
        with suppress(OSError, EOFError):
            await http("POST", f"{self.urls[0]}/v1/attempts/{job['lease_token']}:checkpoint", json.dumps({"state": state}).encode())


class KeepsOnlyTheFirstLines(Worker):
    def log(self, job: Json, message: str) -> None:
        if len(job.get("log", ())) < 10:
            super().log(job, message)


if __name__ == "__main__":
    faults = {fault.__name__: fault for fault in Worker.__subclasses__()}
    if len(sys.argv) != 2 or sys.argv[1] not in faults:
        sys.exit(f"name one fault: {', '.join(faults)}")
    asyncio.run(faults[sys.argv[1]]().run())
