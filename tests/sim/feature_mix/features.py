"""The features that the story combines. Each promise is a sentence from the guides, checked with only what a client can see."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from itertools import cycle, takewhile
from typing import Any, Final

from tests.harness.calling import Answer, Calling
from tests.harness.history import instant_ms
from tests.sim.feature_mix.shared_keys import SharedKeys
from tests.sim.feature_mix.story import STEP_MS, Feature, Job, Story, action, delay_s
from tests.sim.feature_mix.surroundings import Restart, SecondTenant
from tests.sim.feature_mix.waits import Waits
from wheelsched.core.instants import format_instant
from wheelsched.core.own_labels import DETAILS_LABEL
from wheelsched.model.states import Outcome
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome

# Without a backoff there is no random jitter. A failure that should wait sets `retry_after_s`.
RETRY: Final = {"max_attempts": 3, "initial_backoff_s": 0, "max_backoff_s": 0}
# Their jobs may be flows or parents. The other queues have promises about when a single job starts.
MIXED_QUEUES: Final = ("plain", "keys", "paced", "children", "hooks")
SHORT_RETENTION: Final = {"retention_s": 1}
FAILURES: Final = ("retryable_failure", "lease_expired", "timed_out")
UNENDED: Final = frozenset({"BLOCKED", "SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "CANCEL_REQUESTED"})


async def add_queue(story: Story, name: str, settings: dict[str, Any]) -> None:
    await story.call("PUT", f"/v1/queues/{name}", settings)
    story.worked_queues.append(name)


def is_waiting_parent(job: Job) -> bool:
    """Return whether a job is a parent that waits to be closed or for a child."""
    return bool(job["children"] and job["status"] == "SCHEDULED" and (job["close_by"] or job["children"]["unfinished"]))


class PlainJobs(Feature):
    """Delays, times, priorities and start windows, and updates and early runs."""

    async def set_up(self) -> None:
        await add_queue(self.story, "plain", SHORT_RETENTION)

    def vary(self, body: dict[str, Any]) -> None:
        story, chance, wait_s = self.story, self.rng.random(), delay_s(self.rng.randrange(8))
        if "tasks" not in body:
            body["retry"] = RETRY
            if body["queue"] == "plain" and story.step % 2 and story.has_format(8):
                body |= {"retention_s": 0, "dead_retention_s": 86_400}
        if self.rng.random() < 0.2:
            body["priority"] = self.rng.choice(("critical", "bulk"))
        if "delay_s" in body:
            return
        if chance < 0.3:
            body["delay_s"] = wait_s
        elif chance < 0.4:
            body["run_at"] = format_instant(story.step_start_ms + round(wait_s * 1_000))
        elif chance < 0.55 and "wait_for_children" not in body:
            # The job's id decides its place in a window, so this window has already ended. `SecondTenant` waits for real ones.
            body |= {"timing": {"class": "flexible", "window_s": 1}, "run_at": format_instant(story.step_start_ms - 1_000)}

    @action(2)
    async def create(self) -> None:
        await self.story.create(self.story.new_body("plain"))

    @action(1)
    async def move(self) -> None:
        if job := self.story.pick(lambda job: job["status"] == "SCHEDULED" and job["queue"] != "throttled" and not job["schedule"]):
            version = job["version"] + self.rng.choice((0, 0, 1))
            change = self.rng.choice(({"delay_s": delay_s(self.rng.randrange(8))}, {"payload": f"changed_in_{self.story.step}"}))
            is_accepted = await self.story.act_on(job, "PATCH", "", change | {"timing": {"class": "precise"}}, If_Match=f'"v{version}"')
            self.story.expect("If-Match decides a PATCH", is_accepted == (version == job["version"]), job.name)

    @action(1)
    async def run_now(self) -> None:
        if job := self.story.pick(lambda job: job["status"] in ("SCHEDULED", "RETRYING") and job["queue"] != "throttled"):
            await self.story.act_on(job, "POST", ":run")

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        due_ms = job.ms("next_attempt_at" if job["next_attempt_at"] else "fire_at")
        self.story.expect("no job starts early", due_ms <= self.story.now_ms, job.name)

    async def on_step(self) -> None:
        if self.story.step % 20 == 0:
            recent = (await self.story.call("GET", "/v1/jobs?order=activity&limit=1000&view=basic"))["jobs"]
            missing = {job["job_id"] for job in self.story.select(lambda job: not job.is_finished)} - {job["job_id"] for job in recent}
            self.story.expect("both listing orders have the same jobs", not missing, f"{[self.story.jobs[each].name for each in missing]}")


class Attempts(Feature):
    """A worker that claims from all shared queues, and then succeeds, fails, snoozes, releases, times out or loses its lease."""

    async def set_up(self) -> None:
        self.leases: dict[str, tuple[Job, dict[str, Any]]] = {}  # by job name
        self.last_claims: dict[str, dict[str, Any]] = {}
        self.claimed_at_ms: dict[str, int] = {}

    def vary(self, body: dict[str, Any]) -> None:
        if self.rng.random() < 0.15 and body.keys().isdisjoint(("tasks", "target")):
            body["timeout_s"] = delay_s(7) + STEP_MS / 8_000

    @action(9)
    async def claim(self) -> None:
        story, is_abandoned = self.story, not self.story.is_draining and self.rng.random() < 0.1
        # An abandoned lease ends just after the half step, so that it does not race with a schedule's occurrence.
        request = {"queues": story.worked_queues, "max": 100, "lease_s": delay_s(4) + 0.015 if is_abandoned else 3_600}
        claims = []
        while jobs := (await story.call("POST", "/v1/claims", request))["jobs"]:
            claims += [(story.jobs[claimed["job_id"]], claimed) for claimed in jobs]
        claims.sort(key=lambda claim: claim[0].name)
        story.note(f"claim{' and abandon' * is_abandoned}: {[job.name for job, _ in claims]}")
        for job, claimed in claims:
            story.expect("only a QUEUED job is claimed", job["status"] == "QUEUED", f"{job.name} was {job['status']}")
            if last := self.last_claims.get(job.name):
                story.expect("fencing tokens grow", claimed["fencing_token"] > last["fencing_token"], job.name)
                story.expect("attempts share an idempotency key", claimed["idempotency_key"] == last["idempotency_key"], job.name)
            self.last_claims[job.name], self.claimed_at_ms[job.name] = claimed, story.step_start_ms
            self.leases.pop(job.name, None)
            for feature in story.features:
                await feature.on_claim(job, claimed)
            if not is_abandoned:
                self.leases[job.name] = job, claimed

    @action(9)
    async def finish_some(self) -> None:
        for name in sorted(self.leases):
            if self.story.is_draining or self.rng.random() < 0.6:
                await self._finish(*self.leases.pop(name))

    async def _finish(self, job: Job, claimed: dict[str, Any]) -> None:
        wait_s = delay_s(self.rng.choice((1, 6, 20)))
        endings = [
            ("complete", {"outcome": "succeeded", "result": job.name}),
            ("complete", {"outcome": "retryable_failure", "retry_after_s": wait_s}),
            ("complete", {"outcome": "fatal_failure"}),
            ("release", {"delay_s": wait_s}),
            ("release", {}),
        ]
        verb, body = endings[0] if self.story.is_draining else self.rng.choices(endings, (8, 4, 4, 2, job["queue"] != "throttled"))[0]
        if job["status"] == "CANCEL_REQUESTED" and self.rng.random() < 0.7:
            verb, body = "complete", {"outcome": "cancelled"}
        is_over = self.story.now_ms > self.claimed_at_ms[job.name] + claimed["timeout_s"] * 1_000
        response = await self.story.call("POST", f"/v1/attempts/{claimed['lease_token']}:{verb}", body, may_fail=(409,))
        # An acknowledged attempt whose expiry killed the job may still succeed or snooze.
        is_lost = job["status"] == "DEAD" and "worker_lost" in str(job["last_error"])
        if is_lost and "error" not in response and (body.get("outcome") == "succeeded" or "delay_s" in body):
            if verb == "complete":
                self.story.succeeded_late.add(job.name)
        else:
            self.story.expect("a lease is valid until the attempt times out", ("error" in response) == is_over, job.name)
        self.story.note(f"{verb} {job.name}: {body}")

    async def drain(self) -> None:
        # `FanOut` closes the open parents first. That can make them due, which the listing shows only in the next step.
        if not self.story.select(lambda job: job["close_by"] and not job.is_finished):
            await (self.finish_some() if self.leases else self.claim())


class AttemptRecords(Feature):
    """Acknowledgements and logs, from the shared worker and from the workers of earlier attempts."""

    async def set_up(self) -> None:
        self.tokens: dict[str, str] = {}  # of each job's latest claim, by job name
        self.logs: dict[str, list[str]] = {}
        self.acknowledged: set[str] = set()

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        story, name = self.story, job.name
        if next(iter(story.cluster.up())).face_now.upgrade.format < 3:
            return
        was_delivered = name in self.tokens or job["attempt"] > 0
        story.expect("a claim says whether it is a redelivery", claimed.get("redelivered", False) == was_delivered, name)
        if name in self.acknowledged:
            self.acknowledged.remove(name)
            details = [event["detail"] for event in (await story.call("GET", job.path + "/events"))["events"]]
            between = {*details[[index for index, detail in enumerate(details) if detail == "claim"][-2] :]}
            story.expect("an acknowledged job runs again only on request", between & {"retryable_failure", "snoozed", "redrive"}, name)
        if stale := self.tokens.get(name):
            for verb, body in (("checkpoint", {"state": "stale"}), ("heartbeat", {"log": [{"message": "stale"}]}), ("acknowledge", {})):
                response = await story.call("POST", f"/v1/attempts/{stale}:{verb}", body, may_fail=(409,))
                story.expect("a stale worker is rejected", "error" in response, f"{verb} of {name}")
        token = self.tokens[name] = claimed["lease_token"]
        mark = f"{name} in step {story.step}"
        if self.rng.random() < 0.4:
            await story.call("POST", f"/v1/attempts/{token}:heartbeat", {"log": [{"message": mark}]})
            self.logs.setdefault(name, []).append(mark)
        if self.rng.random() < 0.3:
            await story.call("POST", f"/v1/attempts/{token}:acknowledge", {})
            self.acknowledged.add(name)
            story.note(f"acknowledge {name}")

    async def on_step(self) -> None:
        for job in self.story.select(lambda job: job.name in self.logs) if self.story.step % 10 == 0 else ():
            response = await self.story.call("GET", job.path + "/logs", may_fail=(404,) if job.is_finished else ())
            if "error" not in response:
                messages = [line["message"] for attempt in response["attempts"] for line in attempt["lines"]]
                self.story.expect("a job keeps its log", messages == self.logs[job.name][-10:], job.name)


class Checkpoints(Feature):
    """Checkpoints that arrive late, and checkpoints of jobs whose input changes."""

    async def set_up(self) -> None:
        self.saved: dict[str, tuple[str, object]] = {}  # each job's checkpoint and the input that it was made from, by job name

    def _input_of(self, job: Job) -> object:
        """Return a job's payload and the results that it can read: those of its children, and of the tasks before it."""
        earlier = Flows.EARLIER.get(job["flow_task"], ())
        tasks = [each for each in self.story.jobs.values() if each["flow_run"] == job["flow_run"] and each["flow_task"] in earlier]
        return job["payload"], {each.name for each in (*tasks, *self.story.children_of(job)) if each["status"] == "SUCCEEDED"}

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        story, path = self.story, f"/v1/attempts/{claimed['lease_token']}:checkpoint"
        story.expect("a claim has the job's checkpoint", claimed.get("checkpoint") == job["checkpoint"], job.name)
        if story.has_format(3) and self.rng.random() < 0.6:
            mark = f"{job.name} in step {story.step}"
            await story.call("POST", path, {"state": mark}, Wheelsched_Checkpoint_Number="2")
            if self.rng.random() < 0.3:
                await story.call("POST", path, {"state": "late"}, Wheelsched_Checkpoint_Number="1")
            self.saved[job.name] = mark, self._input_of(job)

    async def on_step(self) -> None:
        story = self.story
        for job in story.select(lambda job: job.name in self.saved and job["status"] != "SUCCEEDED"):
            (mark, made_from), current = self.saved[job.name], self._input_of(job)
            if current == made_from:
                story.expect("a job keeps its last confirmed checkpoint", job["checkpoint"] == mark, job.name)
            else:
                story.expect("a job with new input starts afresh", job["checkpoint"] is None, job.name)
            self.saved[job.name] = job["checkpoint"], current


class Cancels(Feature):
    """Cancellation by id and by key."""

    @action(1.5)
    async def cancel(self) -> None:
        if (job := self.story.pick(lambda job: not job.is_finished)) and await self.story.act_on(job, "DELETE", ""):
            job.cancelled_in = self.story.step

    @action(1.5)
    async def cancel_by_key(self) -> None:
        story = self.story
        if job := story.pick(lambda job: job["job_key"] and job["status"] == "RUNNING"):
            chosen = {"queue": job["queue"], "job_key": job["job_key"]}
            jobs = story.select(lambda other: chosen.items() <= other.shown.items() and not other.is_finished)
            changed = (await story.call("POST", "/v1/jobs:cancel", {"filter": chosen}))["changed"]
            story.note(f"cancel {chosen}: {changed}")
            story.expect(
                "a cancel by key reaches all its jobs", changed == sum(each["status"] != "CANCEL_REQUESTED" for each in jobs), job.name
            )
            for each in jobs:
                each.cancelled_in = story.step

    def on_change(self, job: Job) -> None:
        if job["status"] == "CANCELLED" and not job["flow_run"] and not job["schedule"] and not job["parent"]:
            detail = f"{job.name} was requested in step {job.requested_in}, after its cancellation in step {job.cancelled_in}"
            has_successor = job["job_key"] and "replaced by" in str(job["last_error"])
            is_explained = job.cancelled_in >= job.requested_in or (has_successor and self.story.has_format(8))
            self.story.expect("an accepted request runs unless someone cancels it", is_explained, detail)


class Deadlines(Feature):
    """Start deadlines, also of jobs that were requested before they are sent."""

    async def set_up(self) -> None:
        self.requested_ms: dict[str, int] = {}

    def vary(self, body: dict[str, Any]) -> None:
        if self.rng.random() < 0.4 and "tasks" not in body:
            body["start_deadline_s"] = delay_s(self.rng.choice((2, 6))) + STEP_MS / 4_000
            may_be_late = self.story.has_format(4) and body["queue"] not in ("throttled", "debounced")
            if self.rng.random() < 0.3 and may_be_late and body.keys().isdisjoint(("wait_for_children", "timing")):
                body["requested_at"] = format_instant(self.story.step_start_ms - self.rng.choice((1, 4)) * STEP_MS)

    def on_create(self, body: dict[str, Any], job: Job, response: dict[str, Any]) -> None:
        if "requested_at" in body and "conflict" not in response:
            self.requested_ms[job.name] = instant_ms(body["requested_at"])
            if "run_at" not in body and not response.get("replaced"):
                wanted_ms = self.requested_ms[job.name] + body.get("delay_s", 0) * 1_000
                self.story.expect("a job that is sent late keeps its time", job.ms("fire_at") == wanted_ms, job.name)

    def _counted_from_ms(self, job: Job) -> int:
        return max(self.requested_ms.get(job.name, job.ms("created_at")), job.ms("fire_at"))

    def on_change(self, job: Job) -> None:
        if job["status"] == "SKIPPED" and job["start_deadline_s"]:
            waited_s = (job.ms("finished_at") - self._counted_from_ms(job)) / 1_000
            detail = f"{job.name} was skipped after {waited_s} s of its {job['start_deadline_s']} s"
            self.story.expect("a job gets the whole of its start deadline", waited_s >= job["start_deadline_s"], detail)

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        if job["start_deadline_s"] and job["version"] == 1:
            waited_s = (self.story.now_ms - self._counted_from_ms(job)) / 1_000
            self.story.expect("no job starts after its deadline", waited_s <= job["start_deadline_s"], job.name)


class DeadLetters(Feature):
    """Redriving and discarding."""

    def _pick(self) -> Job | None:
        def is_free_to_retry(job: Job) -> bool:
            # When the other tasks of a cancelled or deleted flow are purged is up to each leader.
            flow = self.story.jobs.get(job["flow_run"])
            return job["queue"] != "throttled" and (flow is None or (flow["status"] != "CANCELLED" and not flow.is_discarded))

        return self.story.pick(lambda job: job["status"] == "DEAD" and is_free_to_retry(job))

    @action(3)
    async def redrive(self) -> None:
        if job := self._pick():
            await self.story.act_on(job, "POST", ":redrive")

    @action(0.5)
    async def discard(self) -> None:
        if job := self._pick():
            job.is_discarded = await self.story.act_on(job, "POST", ":discard")


class JobKeys(Feature):
    """Every conflict policy under `max_concurrency_per_key`, and creates that are repeated with their idempotency keys."""

    async def set_up(self) -> None:
        await add_queue(self.story, "keys", SHORT_RETENTION | {"max_concurrency_per_key": 1})
        self.sent: list[tuple[dict[str, Any], str, Job]] = []

    def vary(self, body: dict[str, Any]) -> None:
        if self.rng.random() < 0.35 and body.keys().isdisjoint(("job_key", "parent", "tasks")) and body["queue"] != "children":
            body |= {"job_key": self.rng.choice("ab"), "on_conflict": self.rng.choice(("allow", "keep", "replace", "replace_payload"))}

    def on_create(self, body: dict[str, Any], job: Job, response: dict[str, Any]) -> None:
        story, key = self.story, (body["queue"], body.get("job_key", ""))
        for replaced in map(story.jobs.get, response.get("replaced", ())):
            is_closed_parent = replaced["status"] == "SCHEDULED" and not replaced["close_by"] and story.children_of(replaced)
            has_started = replaced["status"] in ("RUNNING", "CANCEL_REQUESTED") or is_closed_parent
            story.expect("a job that has started is not replaced", not has_started, replaced.name)
            story.expect("only a job of the same task is replaced", self._conflicts(body, replaced), replaced.name)
        if body.get("on_conflict") == "keep":
            busy = story.select(lambda other: other is not job and (other["queue"], other["job_key"]) == key and is_waiting_parent(other))
            busy = [other for other in busy if self._conflicts(body, other)]
            story.expect("keep makes no second parent while one waits", "conflict" in response or not busy, job.name)

    def _conflicts(self, body: dict[str, Any], other: Job) -> bool:
        tasks = {labels.get("task") for labels in (body.get("labels", {}), other["labels"] or {})}
        return None in tasks or len(tasks) == 1 or not self.story.has_format(8)

    @action(8)
    async def create(self) -> None:
        story, on_conflict = self.story, self.rng.choice(("allow", "keep", "keep", "keep", "replace", "replace_payload"))
        body = story.new_body("keys", job_key=self.rng.choice("ab"), on_conflict=on_conflict)
        key = self.rng.choice(("", "", body["payload"], f"wheelsched-retry:{body['payload']}"))
        job = await story.create(body, **{"Idempotency_Key": key} if key else {})
        if job and key:
            self.sent.append((body, key, job))

    @action(2)
    async def repeat(self) -> None:
        for body, key, job in self.rng.sample(self.sent, min(len(self.sent), 3)):
            response = await self.story.call("POST", "/v1/jobs", body, may_fail=(409, 422, 429), Idempotency_Key=key)
            result, wanted = response.get("error") or response["job_id"], 409 if job.is_discarded else job["job_id"]
            self.story.expect("a repeated create returns its first job", result == wanted, f"{body} got {result}")

    async def on_step(self) -> None:
        for key in "ab":
            jobs = self.story.select(lambda job, key=key: (job["queue"], job["job_key"]) == ("keys", key) and not job.is_finished)
            leased = [job.name for job in jobs if job["status"] in ("RUNNING", "CANCEL_REQUESTED") and not job.is_flow]
            self.story.expect("a key runs one job at a time", len(leased) <= 1, f"{leased}")
            if self.story.step % 5 == 0:
                listed = (await self.story.call("GET", f"/v1/jobs?queue=keys&job_key={key}"))["jobs"]
                is_same = {each["job_id"] for each in listed} == {job["job_id"] for job in jobs}
                self.story.expect("a key lists its unfinished jobs", is_same, key)


class FairAndOrderedKeys(Feature):
    """Turns `fair_keys` and `ordered_keys` on and off in the queues of all other features, and follows which job holds each key."""

    PHASE_STEPS: Final = 30

    async def set_up(self) -> None:
        self.ordered_queues = self.story.ordered_queues
        self.holders: dict[tuple[str, str], Job] = {}  # by queue and key

    async def on_step(self) -> None:
        story = self.story
        phase, number = divmod(story.step, self.PHASE_STEPS)
        if story.has_format(5) and not story.is_draining and 1 <= number <= len(MIXED_QUEUES):
            queue = MIXED_QUEUES[number - 1]
            is_fair, is_ordered = (phase + number) % 3 > 0, (phase + number) % 4 > 0
            settings = (await story.call("GET", f"/v1/queues/{queue}"))["settings"]
            await story.call("PUT", f"/v1/queues/{queue}", settings | {"fair_keys": is_fair, "ordered_keys": is_ordered})
            (self.ordered_queues.add if is_ordered else self.ordered_queues.discard)(queue)
        self.holders = {
            key: job
            for key, job in self.holders.items()
            if key[0] in self.ordered_queues and not job.is_finished and not is_waiting_parent(job)
        }

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        if job["job_key"] and job["queue"] in self.ordered_queues:
            key = job["queue"], job["job_key"]
            holder, self.holders[key] = self.holders.get(key, job), job
            # The same claim may have found that the holder must wait for a redriven child.
            is_free = holder is job or (holder["status"] == "QUEUED" and holder["children"] and holder["children"]["unfinished"])
            self.story.expect("no job overtakes the holder of its key", is_free, f"{job.name} overtook {holder.name}")


class Throttle(Feature):
    """`replace_payload` with a delay."""

    PERIOD_S: Final = delay_s(6)

    async def set_up(self) -> None:
        await add_queue(self.story, "throttled", SHORT_RETENTION)
        self.last_start_ms = 0

    @action(5)
    async def request(self) -> None:
        story = self.story
        waiting = story.select(lambda job: job["queue"] == "throttled" and job["status"] in ("SCHEDULED", "QUEUED", "RETRYING"))
        job = await story.create(story.new_body("throttled", job_key="k", on_conflict="replace_payload", delay_s=self.PERIOD_S))
        if job and [each["status"] for each in waiting] == ["RETRYING"]:
            story.expect("a throttle respects the backoff", job.ms("fire_at") >= waiting[0].ms("next_attempt_at"), job.name)

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        if job["queue"] == "throttled" and not job["started_at"]:
            gap_s = (self.story.now_ms - self.last_start_ms) / 1_000
            self.story.expect("a throttled key starts once per period", gap_s >= self.PERIOD_S, f"{job.name} started after {gap_s} s")
            self.last_start_ms = self.story.now_ms


class Debounce(Feature):
    """`replace` with a delay and `max_delay_s`."""

    DELAY_S, MAX_DELAY_S = delay_s(12), delay_s(20)

    async def set_up(self) -> None:
        await add_queue(self.story, "debounced", SHORT_RETENTION)
        self.newest: tuple[str, int] = "", 0  # the newest job's id, and the time of the first request that it stands for

    @action(5)
    async def request(self) -> None:
        story = self.story
        waiting = story.select(lambda job: job["queue"] == "debounced" and job["status"] in ("SCHEDULED", "QUEUED") and not job["attempt"])
        waiting = [job for job in waiting if not job["started_at"]]  # a snoozed job has run, although its attempt was not counted
        body = story.new_body("debounced", job_key="k", on_conflict="replace", delay_s=self.DELAY_S, max_delay_s=self.MAX_DELAY_S)
        if story.has_format(3) and (job := await story.create(body)):
            first_ms = min(self.newest[1] if each["job_id"] == self.newest[0] else each.ms("created_at") for each in (job, *waiting))
            self.newest = job["job_id"], first_ms
            due_ms = min(job.ms("created_at") + self.DELAY_S * 1_000, first_ms + self.MAX_DELAY_S * 1_000)
            story.expect("a debounced job waits for its delay, but no longer than max_delay_s", job.ms("fire_at") == due_ms, job.name)


class KeyRates(Feature):
    """`rate_per_key_per_s`, with jobs that are retried, released, replaced and purged."""

    INTERVAL_S: Final = delay_s(4)

    async def set_up(self) -> None:
        self.last_starts_ms: dict[str, int] = {}
        if self.story.has_format(3):
            await add_queue(self.story, "paced", SHORT_RETENTION | {"rate_per_key_per_s": 1 / self.INTERVAL_S})

    @action(3)
    async def create(self) -> None:
        if self.story.has_format(3):
            on_conflict = self.rng.choice(("allow", "allow", "keep", "replace"))
            await self.story.create(self.story.new_body("paced", job_key=self.rng.choice("ab"), on_conflict=on_conflict))

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        if job["queue"] == "paced":
            gap_s = (self.story.now_ms - self.last_starts_ms.get(job["job_key"], 0)) / 1_000
            self.story.expect("a key keeps to its rate", gap_s >= self.INTERVAL_S, f"{job.name} started after {gap_s} s")
            self.last_starts_ms[job["job_key"]] = self.story.now_ms


class RetryPeriods(Feature):
    """`retry.for_s` in place of `max_attempts`."""

    PERIOD_S: Final = delay_s(12) + STEP_MS / 5_000  # so that it does not end together with a lease

    async def set_up(self) -> None:
        self.changed: list[Job] = []
        self.format_9_from_ms = math.inf

    def vary(self, body: dict[str, Any]) -> None:
        # A callback is retried without a pause, so its number of attempts would depend on the nodes.
        if self.story.has_format(3) and body.keys().isdisjoint(("target", "tasks")) and self.rng.random() < 0.3:
            body["retry"] = {"for_s": self.PERIOD_S, "initial_backoff_s": 0, "max_backoff_s": 0}

    def on_change(self, job: Job) -> None:
        if "for_s" in job["retry"] and job["started_at"] and job["status"] in ("QUEUED", "RETRYING", "DEAD"):
            self.changed.append(job)

    def _period_start_ms(self, job: Job, events: list[dict[str, Any]]) -> int:
        """Return when a job's period began. A new wait starts it again at the next failure, and uncounted snoozes move it."""
        start_ms, claimed_ms, snoozed_ms, failed_ms = job.ms("started_at"), 0, 0, 0
        for event in events:
            at_ms, detail = instant_ms(event["at"]), event["detail"]
            if detail == "redrive":
                start_ms, snoozed_ms, failed_ms = job.ms("started_at"), 0, at_ms
            elif detail == "claim":
                claimed_ms = at_ms
            elif detail == "snoozed" or detail in FAILURES:
                start_ms += claimed_ms - snoozed_ms if snoozed_ms else 0
                snoozed_ms = at_ms if detail == "snoozed" and at_ms >= self.format_9_from_ms else 0
            if detail in FAILURES:
                start_ms = at_ms if any(failed_ms < wait_ms <= at_ms for wait_ms in job.new_waits_ms) else start_ms
                failed_ms = at_ms
        return start_ms

    async def on_step(self) -> None:
        if self.story.has_format(9):
            self.format_9_from_ms = min(self.format_9_from_ms, self.story.step_start_ms)
        while self.changed:
            job = self.changed.pop()
            last = (await self.story.call("GET", f"{job.path}/attempts"))["attempts"][-1]
            if last["outcome"] in FAILURES and "worker_lost" not in str(last["error"]):
                events = (await self.story.call("GET", f"{job.path}/events"))["events"]
                elapsed_s = (instant_ms(last["ended_at"]) - self._period_start_ms(job, events)) / 1_000
                details = [event["detail"] for event in events]
                since_redrive = takewhile(lambda detail: detail != "redrive", reversed(details))
                is_dead, detail = job["status"] == "DEAD", f"{job.name} is {job['status']} after {elapsed_s} s"
                if sum(each in FAILURES for each in since_redrive) == 1:
                    self.story.expect("a first failure is always retried", not is_dead, detail)
                elif elapsed_s < self.PERIOD_S:
                    self.story.expect("a failure within the period is retried", not is_dead, detail)
                else:
                    self.story.expect("retries end with their period", is_dead, detail)


class DefaultRules(Feature):
    """Jobs without a retry policy or timeout, in a queue whose policy changes, and a function that has both for some of them."""

    async def set_up(self) -> None:
        await add_queue(self.story, "defaults", {"retry": RETRY})
        self.max_attempts = RETRY["max_attempts"]
        self.fixed: dict[str, int] = {}  # by job name: the attempts that the job or its function has given it

    @action(2)
    async def create(self) -> None:
        job = await self.story.create({"queue": "defaults", "payload": f"defaults_{self.story.step}"})
        if job and not self.story.has_format(8):
            self.fixed[job.name] = self.max_attempts

    @action(1)
    async def change_policy(self) -> None:
        self.max_attempts = self.rng.choice((1, 2, 4))
        retry = RETRY | {"max_attempts": self.max_attempts}
        if self.max_attempts == 4 and self.story.has_format(8):
            retry = {"delays_s": [0, 0, 0]}
        await self.story.call("PUT", "/v1/queues/defaults", {"retry": retry})

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        if job["queue"] != "defaults":
            return
        is_right = claimed["max_attempts"] - (job["earned_attempts"] or 0) == self.fixed.get(job.name, self.max_attempts)
        self.story.expect("a job has its function's policy, or else its queue's current one", is_right, job.name)
        if "defaulted" in claimed and self.rng.random() < 0.4:
            options = {"retry": RETRY | {"max_attempts": 3}, "timeout_s": 10_800}
            await self.story.call("POST", f"/v1/attempts/{claimed['lease_token']}:defaults", options)
            self.fixed[job.name] = 3


class Flows(Feature):
    """Flows with a failure handler and a clean-up task, whose tasks' queue has a short retention."""

    TASKS: Final = {
        "charge": {"queue": "steps"},
        "ship": {"queue": "steps", "after": ["charge"]},
        "refund": {"queue": "steps", "after": ["ship"], "when": "failed"},
        "close": {"queue": "last", "after": ["charge", "ship"], "when": "ended"},
    }

    EARLIER: Final = {"ship": ("charge",), "refund": ("charge", "ship"), "close": ("charge", "ship")}

    def vary(self, body: dict[str, Any]) -> None:
        # These queues may be ordered, and then reject a flow with a key.
        if self.rng.random() < 0.1 and body["queue"] in MIXED_QUEUES and body.keys().isdisjoint(("wait_for_children", "target", "job_key")):
            body["tasks"] = {"only": {"queue": "plain", "retry": RETRY}}

    async def set_up(self) -> None:
        await add_queue(self.story, "steps", SHORT_RETENTION)
        await add_queue(self.story, "last", {})
        self.failed: list[Job] = []  # the flows that have become DEAD since the previous step

    @action(1.5)
    async def create(self) -> None:
        tasks = {name: task | {"retry": RETRY} for name, task in self.TASKS.items()}
        if self.rng.random() < 0.4:
            tasks[self.rng.choice(list(tasks))]["start_deadline_s"] = delay_s(self.rng.choice((2, 6))) + STEP_MS / 4_000
        details = "inherited" if self.story.has_format(9) else "from before the switch"
        await self.story.create(self.story.new_body("flows", tasks=tasks, labels={DETAILS_LABEL: details}))

    @action(1)
    async def clear(self) -> None:
        if flow := self.story.pick(lambda job: job["queue"] == "flows" and job["status"] in ("RUNNING", "DEAD")):
            chosen = self.rng.choice(({}, {"tasks": [self.rng.choice(list(self.TASKS))]}, {"tasks": ["charge"]}))
            await self.story.act_on(flow, "POST", ":clear", chosen)

    @action(4)
    async def repair(self) -> None:
        """Rerun a flow's failed tasks just before its failure handler starts, which would rarely happen by chance."""
        story = self.story
        if handler := story.pick(lambda job: job["flow_task"] == "refund" and job["status"] in ("QUEUED", "RETRYING")):
            await story.act_on(story.jobs[handler["flow_run"]], "POST", ":clear", {})

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        story, flow = self.story, self.story.jobs.get(job["flow_run"])
        if flow is None or flow["queue"] != "flows":
            return
        tasks = (await story.call("GET", flow.path))["tasks"]
        task = tasks[job["flow_task"]]
        details = claimed["labels"].get(DETAILS_LABEL)
        if not story.has_format(9):
            story.expect("format 8 gives a task none of its flow's labels", details is None, job.name)
        elif flow["labels"].get(DETAILS_LABEL) == "inherited":
            story.expect("a task inherits the details of its flow's payload", details == "inherited", job.name)
        before = {name: tasks[name]["status"] for name in task["after"]}
        statuses, detail = set(before.values()), f"{job.name} started after {before}"
        if task["when"] == "failed":
            story.expect("a failure handler starts only while a failure stands", statuses - UNENDED - {"SUCCEEDED"}, detail)
        elif task["when"] == "succeeded":
            story.expect("a task starts after its dependencies have succeeded", statuses <= {"SUCCEEDED"}, detail)
        elif not job["started_at"] and job["version"] == 1:
            story.expect("a clean-up task starts after its dependencies have ended", not statuses & UNENDED, detail)
        for name in [name for name, status in before.items() if status == "SUCCEEDED"]:
            earlier = story.jobs[tasks[name]["job_id"]]
            result = (await story.call("GET", earlier.path, may_fail=(404,))).get("result")
            story.expect("a running flow keeps its results", result == earlier.name, f"{job.name} got {result} for {name}")

    def on_change(self, job: Job) -> None:
        if job["queue"] == "flows" and job["status"] == "DEAD":
            self.failed.append(job)

    async def on_step(self) -> None:
        while self.failed:
            flow = self.failed.pop()
            tasks = (await self.story.call("GET", flow.path))["tasks"]
            statuses = {name: task["status"] for name, task in tasks.items() if task["when"] != "failed"}
            self.story.expect("a flow that was repaired succeeds", set(statuses.values()) != {"SUCCEEDED"}, f"{flow.name} is DEAD")


class FanOut(Feature):
    """Parents and children, which any job may be, and repairs of a fan-out in either order."""

    async def set_up(self) -> None:
        await add_queue(self.story, "parents", {})
        await add_queue(self.story, "children", SHORT_RETENTION)
        await add_queue(self.story, "doomed", {})
        self.is_parent_first = cycle((False, True))
        self.strict: set[str] = set()  # the names of the parents that need their children to succeed

    def _parent_options(self) -> dict[str, Any]:
        close_within_s = delay_s(self.rng.choice((10, 80)))
        return {"wait_for_children": True, "close_within_s": close_within_s} | ({"when": "ended"} if self.story.step % 2 else {})

    def vary(self, body: dict[str, Any]) -> None:
        if not self.story.has_format(3):
            return
        if self.rng.random() < 0.12 and body["queue"] in MIXED_QUEUES:
            body |= self._parent_options()
        if self.rng.random() < 0.3 and "job_key" not in body and (parent := self.story.pick(is_waiting_parent)):
            body.setdefault("parent", parent["job_id"])

    def on_create(self, body: dict[str, Any], job: Job, response: dict[str, Any]) -> None:
        if body.get("wait_for_children") and "when" not in body and "conflict" not in response and self.story.has_format(8):
            self.strict.add(job.name)

    @action(1.5)
    async def create(self) -> None:
        if self.story.has_format(3):
            await self.story.create(self.story.new_body("parents", **self._parent_options()))

    @action(5)
    async def add_child(self) -> None:
        if parent := self.story.pick(is_waiting_parent):
            await self.story.create(self.story.new_body("children", parent=parent["job_id"]))

    @action(2)
    async def fail(self) -> None:
        """Let a new fan-out's only child die and then its parent fail, which would rarely happen by chance."""
        await self._fail(("fatal_failure", "retryable_failure"))

    async def _fail(self, parent_outcomes: tuple[str, ...]) -> tuple[Job, Job] | None:
        """Play a fan-out that fails, and return its child and its parent, or None if there is no room for one now."""
        story = self.story
        plain = {"queue": "doomed", "retry": RETRY}
        if not story.has_format(3) or story.select(lambda job: job["queue"] == "doomed" and not job.is_finished):
            return None
        if not (parent := await story.create(plain | {"payload": f"doomed_{story.step}", "wait_for_children": True, "when": "ended"})):
            return None
        child = await story.create(plain | {"payload": f"doomed_child_{story.step}", "parent": parent["job_id"]})
        await story.act_on(parent, "POST", ":close")
        for outcome in ("fatal_failure", self.rng.choice(parent_outcomes)):
            for claimed in (await story.call("POST", "/v1/queues/doomed:claim", {"wait_s": 0.05}))["jobs"]:
                await story.call(
                    "POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": outcome, "retry_after_s": delay_s(9)}
                )
        return child and (child, parent)

    @action(3)
    async def repair(self) -> None:
        story = self.story
        dead = story.select(lambda job: job["status"] == "DEAD" and job["parent"] and not job.is_flow)
        if children := [job for job in dead if story.jobs[job["parent"]]["status"] == "DEAD"] or dead:
            child = self.rng.choice(children)
            parent = story.jobs[child["parent"]]
            if parent["status"] != "DEAD" or parent.is_discarded:
                await story.act_on(child, "POST", ":redrive")
            elif next(self.is_parent_first):
                for job in (parent, child):
                    await story.act_on(job, "POST", ":redrive")
            else:
                await self._redrive_child_and_parent(child, parent)

    async def _redrive_child_and_parent(self, child: Job, parent: Job) -> None:
        story = self.story
        await story.act_on(child, "POST", ":redrive")
        if await story.act_on(parent, "POST", ":redrive"):
            shown = await story.call("GET", parent.path)
            is_early = shown["status"] == "QUEUED" and shown["children"]["unfinished"]
            story.expect("a redriven parent waits for its redriven children", not is_early, parent.name)

    async def finale(self) -> None:
        """Repair one fan-out as the guide describes, because a short story may not have done so."""
        if jobs := await self._fail(("fatal_failure",)):
            await self._redrive_child_and_parent(*jobs)
        if self.story.has_format(9):
            await self._redrive_a_strict_parent()

    async def _redrive_a_strict_parent(self) -> None:
        """Let a parent die of a child with the same job key, redrive both at once, and then run the parent without that child."""
        story, plain = self.story, {"queue": "strict", "retry": RETRY, "job_key": "shared"}
        if not (parent := await story.create(plain | {"payload": "strict", "wait_for_children": True})):
            return
        if not (child := await story.create(plain | {"payload": "strict_child", "parent": parent["job_id"]})):
            return
        await story.act_on(parent, "POST", ":close")
        for body, promise, job in (
            ({}, "a parent's redrive takes its dead children along", child),
            ({"when": "ended"}, "a parent can be told to run without its children", parent),
        ):
            for claimed in (await story.call("POST", "/v1/queues/strict:claim", {"wait_s": 0.05}))["jobs"]:
                await story.call("POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": "fatal_failure"})
            await story.call("POST", "/v1/queues/strict:claim", {"wait_s": 0.05})  # the parent dies meanwhile
            if body:
                self.strict.discard(parent.name)
            await story.call("POST", f"{parent.path}:redrive", body)
            story.expect(promise, (await story.call("GET", job.path))["status"] in ("SCHEDULED", "QUEUED"), job.name)
        await story.act_on(parent, "DELETE", "")  # no worker serves its queue

    @action(1)
    async def cancel(self) -> None:
        story = self.story
        parent = story.pick(lambda job: job["children"] and (job["status"] == "DEAD" or not job.is_finished) and self._running_below(job))
        if parent is not None:
            is_accepted = await story.act_on(parent, "DELETE", "")
            story.expect(
                "a fan-out with unfinished children can be cancelled", is_accepted or not parent["children"]["unfinished"], parent.name
            )
            parent.cancelled_in = story.step if is_accepted else parent.cancelled_in

    def _running_below(self, parent: Job) -> list[str]:
        """Return the names of a job's descendants that are neither finished nor being cancelled."""
        children = [child for child in self.story.children_of(parent) if not child.is_gone and not child.is_discarded]
        own = [child.name for child in children if not child.is_finished and child["status"] != "CANCEL_REQUESTED"]
        return own + [name for child in children for name in self._running_below(child)]

    @action(3)
    async def close(self) -> None:
        if parent := self.story.pick(lambda job: job["close_by"] and job["children"]["total"]):
            await self.story.act_on(parent, "POST", ":close")

    def on_change(self, job: Job) -> None:
        story = self.story
        if job["parent"] and job["status"] == "CANCELLED" and not job.is_flow:
            line = [job]
            while line[-1]["parent"]:
                line.append(story.jobs[line[-1]["parent"]])
            story.expect("a child is cancelled only by a request", any(each.cancelled_in >= 0 for each in line), job.name)

    async def on_step(self) -> None:
        story = self.story
        for parent in story.select(lambda job: job["children"]):
            children = story.children_of(parent)
            unfinished = [job for job in children if not job.is_finished]
            if parent["status"] == "SCHEDULED" and (parent["close_by"] or not unfinished):
                story.expect("a parent waits only for its children or a time", parent.ms("fire_at") > story.now_ms, parent.name)
            if parent.cancelled_in == story.step - 1:
                left = self._running_below(parent)
                story.expect("cancelling a parent cancels its children at any depth", not left, f"{parent.name} left {left}")
            if not parent.is_finished or parent["status"] == "DEAD":
                counts = Counter(job["status"].lower() if job.is_finished else "unfinished" for job in children)
                is_same = counts + Counter(total=len(children)) == Counter(parent["children"])
                story.expect("a parent counts its children", is_same, f"{parent.name} has {parent['children']}, not {counts}")
                story.expect("children are kept for their parent", not any(job.is_gone for job in children), parent.name)

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        if job["children"]:
            unfinished = [child.name for child in self.story.children_of(job) if not child.is_finished]
            self.story.expect("a parent starts only when no child is unfinished", not unfinished and not job["close_by"], job.name)
            has_succeeded = job["children"]["succeeded"] == job["children"]["total"]
            self.story.expect("a parent starts only if its children have succeeded", has_succeeded or job.name not in self.strict, job.name)
            self.story.expect("a parent's claim has its counts", claimed["children"] == job["children"], job.name)
            listed = (await self.story.call("GET", f"/v1/jobs?parent={job['job_id']}"))["jobs"]
            wanted = {child["job_id"] for child in self.story.select(lambda child: child["parent"] == job["job_id"])}
            self.story.expect("a parent lists its children", {child["job_id"] for child in listed} == wanted, job.name)

    async def drain(self) -> None:
        for parent in self.story.select(lambda job: job["close_by"]):
            await self.story.act_on(parent, "POST", ":close")


class Schedules(Feature):
    """A schedule for each overlap policy that keeps runs apart, with pauses and bulk cancels."""

    POLICIES: Final = ("forbid", "buffer_one", "replace")

    async def set_up(self) -> None:
        await add_queue(self.story, "runs", SHORT_RETENTION)
        anchor_at = format_instant(self.story.start_ms + STEP_MS // 2)
        for overlap in self.POLICIES:
            template = {"queue": "runs", "payload": overlap, "retry": RETRY}
            body = {"every_s": self.rng.choice((3, 5)), "anchor_at": anchor_at, "start_at": anchor_at, "overlap": overlap}
            await self.story.call("PUT", f"/v1/schedules/{overlap}", body | {"job_template": template})
        self.succeeded: dict[tuple[str, str], str] = {}
        self.is_stopped = False

    @action(0.7)
    async def pause_or_resume(self) -> None:
        path = f"/v1/schedules/{self.rng.choice(self.POLICIES)}:{self.rng.choice(('pause', 'resume', 'resume'))}"
        self.story.note(path)
        await self.story.call("POST", path)

    @action(0.3)
    async def cancel_upcoming(self) -> None:
        name = self.rng.choice(self.POLICIES)
        upcoming = self.story.select(lambda job: job["schedule"] == name and job["status"] == "SCHEDULED")
        changed = (await self.story.call("POST", "/v1/jobs:cancel", {"filter": {"schedule": name, "status": ["SCHEDULED"]}}))["changed"]
        self.story.expect("a bulk cancel takes the jobs that matched", changed == len(upcoming), f"{changed} runs of {name}")

    def on_change(self, job: Job) -> None:
        if job["schedule"] and job["status"] == "SUCCEEDED":
            first = self.succeeded.setdefault((job["schedule"], job["scheduled_for"]), job["job_id"])
            self.story.expect("an occurrence runs once", first == job["job_id"], job.name)

    async def on_step(self) -> None:
        for name in self.POLICIES:
            active = self.story.select(
                lambda job, name=name: job["schedule"] == name and job["status"] in ("QUEUED", "RUNNING", "RETRYING")
            )
            # A redrive may join an active run. It shows as a `fire_at` that was moved after the run had started.
            active = [job.name for job in active if not job["started_at"] or job.ms("fire_at") <= job.ms("started_at")]
            self.story.expect("runs of a schedule do not overlap", len(active) <= 1, f"{active}")

    async def drain(self) -> None:
        for name in () if self.is_stopped else self.POLICIES:
            await self.story.call("DELETE", f"/v1/schedules/{name}")
        self.is_stopped = True


class Callbacks(Feature):
    """HTTP callbacks with job keys. Each node has a simulated executor, and the host's name says how the receiver responds."""

    RESPONSES: Final = {
        "ok": Answer(0.01, CircuitBreakerCallOutcome.SUCCESS, Outcome.SUCCEEDED),
        "gone": Answer(0.01, CircuitBreakerCallOutcome.ALIVE, Outcome.FATAL_FAILURE),
        "busy": Answer(0.01, CircuitBreakerCallOutcome.ALIVE, Outcome.RETRYABLE_FAILURE),
        "slow": Answer(3 * STEP_MS / 1_000 + 0.01, CircuitBreakerCallOutcome.SUCCESS, Outcome.SUCCEEDED),
    }

    async def set_up(self) -> None:
        await self.story.call("PUT", "/v1/queues/hooks", SHORT_RETENTION)
        self.executors = [
            Calling(node.face_now, lambda host, *_: self.RESPONSES[host.partition(".")[0]]) for node in self.story.cluster.up()
        ]
        self.tasks = [asyncio.create_task(executor.run()) for executor in self.executors]
        for task in self.tasks:
            self.story.stack.callback(task.cancel)

    async def finale(self) -> None:
        for task in self.tasks:
            task.cancel()

    @action(2)
    async def create(self) -> None:
        target = {"type": "http", "url": f"http://{self.rng.choice(list(self.RESPONSES))}.example/"}
        on_conflict = self.rng.choice(("allow", "keep", "replace"))
        await self.story.create(self.story.new_body("hooks", target=target, job_key="k", on_conflict=on_conflict))

    def on_change(self, job: Job) -> None:
        if job["queue"] == "hooks" and job.is_finished:
            calls = [call for executor in self.executors for call in executor.calls if f"job_{call.job_id.hex()}" == job["job_id"]]
            self.story.expect("a callback is called once per attempt", len(calls) == job["attempt"], f"{job.name}: {len(calls)} calls")


class Limits(Feature):
    """Pauses with and without an end, a queue's `max_concurrency`, and a tenant that may create no jobs for a while."""

    async def set_up(self) -> None:
        await self.story.call("PUT", "/v1/queues/capped", {"max_concurrency": 2})
        self.paused: set[str] = set()
        self.paused_until_ms: dict[str, float] = {}
        self.blocked_until = 0

    @action(1)
    async def pause_or_resume(self) -> None:
        queue = self.paused.pop() if self.paused else self.rng.choice([name for name in self.story.worked_queues if name != "last"])
        is_paused = (await self.story.call("GET", f"/v1/queues/{queue}"))["paused"]
        self.paused |= set() if is_paused else {queue}
        self.paused_until_ms.pop(queue, None)
        await self.story.call("POST", f"/v1/queues/{queue}:{'resume' if is_paused else 'pause'}")
        self.story.note(f"{'resume' if is_paused else 'pause'} {queue}")

    @action(1)
    async def pause_for_a_time(self) -> None:
        story, for_s = self.story, delay_s(self.rng.randrange(2, 12))
        queue = self.rng.choice(
            [*self.paused, *self.paused_until_ms, self.rng.choice([name for name in story.worked_queues if name != "last"])]
        )
        if story.has_format(3):
            self.paused_until_ms[queue] = max(self.paused_until_ms.get(queue, 0), story.now_ms + for_s * 1_000)
            await story.call("POST", f"/v1/queues/{queue}:pause", {"for_s": for_s})
            story.note(f"pause {queue} for {for_s} s")

    def _is_paused(self, queue: str) -> bool:
        return queue in self.paused or self.story.now_ms < self.paused_until_ms.get(queue, 0)

    @action(0.4)
    async def block_creates(self) -> None:
        await self.story.call("PUT", "/v1/tenants/default", {"creates_per_s": 0})
        self.blocked_until = self.story.step + 4

    @action(0.3)
    async def work_capped_queue(self) -> None:
        """Run a burst of jobs to the end in one action, because which of them get the capacity first depends on the nodes."""
        story = self.story
        left = [job for _ in range(3) if (job := await story.create({"queue": "capped", "payload": story.new_body("")["payload"]}))]
        while left:
            held = []
            for wait_s in (1, 0, 0):
                held += (await story.call("POST", "/v1/queues/capped:claim", {"max": 3, "wait_s": wait_s}))["jobs"]
            story.expect("a queue keeps to its max_concurrency", 1 <= len(held) <= 2, f"{len(held)} jobs were leased")
            for claimed in held:
                await story.call("POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": "succeeded"})
            left = left[len(held) or len(left) :]

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        self.story.expect("a paused queue hands out nothing", not self._is_paused(job["queue"]), job.name)

    async def on_step(self) -> None:
        for queue, until_ms in list(self.paused_until_ms.items()):
            is_paused = (await self.story.call("GET", f"/v1/queues/{queue}"))["paused"]
            self.story.expect("a timed pause ends on time, unless a longer one stands", is_paused == self._is_paused(queue), queue)
            if until_ms < self.story.now_ms:
                del self.paused_until_ms[queue]
        if self.story.step == self.blocked_until:
            await self.story.call("PUT", "/v1/tenants/default", {})

    async def drain(self) -> None:
        if self.paused:
            await self.pause_or_resume()


class QueueDeletion(Feature):
    """Deleting the queue of the flows' last task."""

    @action(0.7)
    async def delete(self) -> None:
        story = self.story
        for job in story.select(lambda job: job["queue"] == "last" and job.is_finished):
            job.is_discarded = await story.act_on(job, "POST", ":discard", {"finished": True})
        users = story.select(lambda job: job["queue"] == "last" or (job["queue"] == "flows" and not job.is_finished))
        is_deleted = await story.call("DELETE", "/v1/queues/last", may_fail=(409,)) is None
        story.note(f"delete the queue: {is_deleted}")
        story.expect("a queue can be deleted only when nothing uses it", is_deleted == (not users), f"{[job.name for job in users]}")
        await story.call("PUT", "/v1/queues/last", {})


class NamedTasks(Feature):
    """The list of tasks, for jobs of every other feature that have a `task` label."""

    def vary(self, body: dict[str, Any]) -> None:
        task_count = 1 if body["queue"] in ("throttled", "debounced") else 3  # those features follow the requests of one task
        body["labels"] = body.get("labels", {}) | {"task": f"task-{sum(body['payload'].encode()) % task_count}"}

    async def on_step(self) -> None:
        if self.story.step % 5:
            return
        # Callbacks run between two requests, and deleting a queue also deletes its statistics.
        queues = set(self.story.worked_queues) - {"last"}
        figure_of = {"RUNNING": "running", "CANCEL_REQUESTED": "running", "SUCCEEDED": "succeeded"}
        expected = Counter(
            (job["queue"], job["labels"]["task"], figure_of[job["status"]])
            for job in self.story.jobs.values()
            if job["queue"] in queues and job["status"] in figure_of and "task" in job["labels"] and not job.is_flow
            if job.name not in self.story.succeeded_late  # its attempt was counted when it expired
        )
        tasks = [task for task in (await self.story.call("GET", "/v1/tasks"))["tasks"] if task["queue"] in queues]
        listed = Counter({(task["queue"], task["task"], figure): task[figure] for task in tasks for figure in ("running", "succeeded")})
        self.story.expect("a task's counts match its jobs", listed == expected, f"listed {listed - expected}, missed {expected - listed}")


# `vary` is called in this order, so the features that decide what kind of job it is come first.
FEATURES: Final = (
    FanOut,
    Flows,
    JobKeys,
    FairAndOrderedKeys,
    PlainJobs,
    Attempts,
    AttemptRecords,
    Checkpoints,
    Cancels,
    Deadlines,
    DeadLetters,
    Throttle,
    Debounce,
    KeyRates,
    RetryPeriods,
    DefaultRules,
    Schedules,
    Callbacks,
    Limits,
    QueueDeletion,
    NamedTasks,
    SecondTenant,
    Restart,
    SharedKeys,
    Waits,
)
