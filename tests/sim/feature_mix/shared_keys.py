"""The rules of format 9 for job keys and idempotency keys. They need a minute and a crowded key, so they are checked after the story."""

from __future__ import annotations

import asyncio
from typing import Any

from tests.sim.feature_mix.story import Feature


class SharedKeys(Feature):
    """A running job with a retention of its own is replaced beside many jobs of another task, and fails after its successor."""

    async def finale(self) -> None:
        story = self.story
        if not story.has_format(9):
            return
        job = {"queue": "shared", "job_key": "a", "retention_s": 0, "labels": {"task": "send"}}
        old = await story.call("POST", "/v1/jobs", job, Idempotency_Key="old")
        old_path = await self._claim()
        await story.call("POST", "/v1/jobs:batch", {"jobs": [job | {"delay_s": 86_400, "labels": {"task": "import"}}] * 10})
        waiting = await story.call("POST", "/v1/jobs", job | {"delay_s": 86_400})
        new = await story.call("POST", "/v1/jobs", job | {"on_conflict": "replace"})
        story.expect("a crowded key's jobs are replaced by task", new["replaced"] == [waiting["job_id"]], f"{new}")
        await story.call("POST", await self._claim(), {"outcome": "succeeded"})
        ended = await story.call("POST", old_path, {"outcome": "fatal_failure"})
        story.expect("a replaced job leaves no dead letter", ended["status"] == "CANCELLED", f"{ended}")
        await asyncio.sleep(63)
        shown = await story.call("GET", f"/v1/jobs/{old['job_id']}", may_fail=(404,))
        again = await story.call("POST", "/v1/jobs", job, may_fail=(409,), Idempotency_Key="old")
        story.expect("a job expires before its idempotency key", (shown, again) == ({"error": 404}, {"error": 409}), f"{shown} {again}")

    async def _claim(self) -> str:
        """Claim the queue's only due job, and return the path that completes it."""
        claimed: dict[str, Any] = await self.story.call("POST", "/v1/queues/shared:claim", {"wait_s": 5})
        return f"/v1/attempts/{claimed['jobs'][0]['lease_token']}:complete"
