"""What happens around the story's jobs: a second tenant, and a restart of every node.

These jobs stay out of the transcript, so their timing may depend on their ids and on the cluster's size.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from tests.harness.history import instant_ms
from tests.sim.feature_mix.story import Feature, Job, action

OTHER: Final = {"Wheelsched_Tenant": "other"}


class SecondTenant(Feature):
    """A tenant that uses the same queue names and job keys, runs jobs with start windows, and tries to act on the story's jobs."""

    WINDOW_S: Final = 2

    async def set_up(self) -> None:
        await self.story.call("PUT", "/v1/tenants/other", {})
        self.waiting_since_ms: dict[str, int] = {}  # the start of each flexible job's window, by id

    async def _call(self, method: str, path: str, body: Any = None) -> Any:
        return await self.story.call(method, path, body, may_fail=(404, 409), **OTHER)

    async def _create_flexible(self) -> None:
        timing = {"class": "flexible", "window_s": self.WINDOW_S}
        job = await self._call("POST", "/v1/jobs", {"queue": "plain", "delay_s": 0.5, "timing": timing})
        self.waiting_since_ms[job["job_id"]] = instant_ms(job["run_at"])

    @action(1)
    async def replace_by_key(self) -> None:
        if job := self.story.pick(lambda job: job["job_key"] and not job.is_finished and job["queue"] != "plain"):
            body = {"queue": job["queue"], "job_key": job["job_key"], "on_conflict": "replace", "delay_s": 3_600}
            replaced = (await self._call("POST", "/v1/jobs", body))["replaced"]
            self.story.expect("a job key belongs to its tenant", self.story.jobs.keys().isdisjoint(replaced), job.name)

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        attempt = f"/v1/attempts/{claimed['lease_token']}"
        requests: list[tuple[str, str, Any]] = [
            ("GET", job.path, None),
            ("DELETE", job.path, None),
            ("POST", attempt + ":heartbeat", {}),
            ("POST", attempt + ":release", {}),
            ("POST", attempt + ":complete", {"outcome": "succeeded"}),
        ]
        if self.story.has_format(3):
            requests += [("POST", attempt + ":acknowledge", {}), ("POST", attempt + ":checkpoint", {"state": "foreign"})]
        method, path, body = self.rng.choice(requests)
        is_rejected = "error" in await self._call(method, path, body)
        self.story.expect("another tenant cannot use a job or its lease", is_rejected, f"{method} {path[-12:]} of {job.name}")

    async def on_step(self) -> None:
        story = self.story
        if story.step % 40 == 1:
            await self._create_flexible()
        while self.waiting_since_ms and (jobs := (await self._call("POST", "/v1/queues/plain:claim", {"max": 100}))["jobs"]):
            for claimed in jobs:
                since_ms = self.waiting_since_ms.pop(claimed["job_id"], None)
                story.expect("a tenant gets only its own jobs, and none early", since_ms and since_ms <= story.now_ms, claimed["job_id"])
                await self._call("POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": "succeeded"})
        late = [job_id for job_id, since_ms in self.waiting_since_ms.items() if story.now_ms > since_ms + self.WINDOW_S * 1_000]
        story.expect("a flexible job is ready within its window", not late, f"{late}")


class Restart(Feature):
    """A crash of every node at the end of the story, while a pause, a delay and the cancellation of a large fan-out are pending."""

    async def finale(self) -> None:
        story = self.story
        if not story.has_format(3):
            return
        await self._call("POST", "/v1/queues/restart-paused:pause", {"for_s": 10})
        await self._call("POST", "/v1/jobs", {"queue": "restart-paused"})
        await self._call("POST", "/v1/jobs", {"queue": "restart-delayed", "delay_s": 10})
        parent = (await self._call("POST", "/v1/jobs", {"queue": "restart-parent", "wait_for_children": True}))["job_id"]
        await self._call("POST", "/v1/jobs:batch", {"jobs": [{"queue": "restart-children", "parent": parent}] * 350})
        await self._call("DELETE", f"/v1/jobs/{parent}")
        for node in story.cluster.nodes.values():
            await node.crash()
        for node in story.cluster.nodes.values():
            await node.start()
        await story.cluster.wait_led()
        for queue in ("restart-paused", "restart-delayed"):
            story.expect("a pause and a delay outlast a restart", not await self._claim(queue), queue)
        await asyncio.sleep(11)
        for queue in ("restart-paused", "restart-delayed"):
            story.expect("a timed pause and a delay end after a restart", await self._claim(queue), queue)
        story.expect("cancelling a large fan-out cancels every child", not await self._claim("restart-children"), parent)

    async def _call(self, method: str, path: str, body: Any = None) -> Any:
        return await self.story.call(method, path, body, **OTHER)

    async def _claim(self, queue: str) -> list[Any]:
        jobs: list[Any] = (await self._call("POST", f"/v1/queues/{queue}:claim", {"wait_s": 0.5}))["jobs"]
        return jobs
