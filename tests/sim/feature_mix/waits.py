"""Waits of the shared worker's jobs, and signals that come early, in time, twice and late."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from tests.sim.feature_mix.story import Feature, Job, action, delay_s

NAMES: Final = ("paid", "packed")
TIMEOUT_STEPS: Final = {"paid": 25, "packed": 4}


@dataclass
class _Record:
    """What a job's waits should be."""

    payload: Any
    last_steps: dict[str, int] = field(default_factory=dict)  # in which each wait that was reached is still open
    signals: dict[str, int] = field(default_factory=dict)


class Waits(Feature):
    """A job sleeps if `Attempts` snoozes it after this feature has found a wait open."""

    async def set_up(self) -> None:
        self.records: dict[str, _Record] = {}

    def _record_of(self, job: Job) -> _Record:
        record = self.records.setdefault(job.name, _Record(job["payload"]))
        if record.payload != job["payload"]:
            early = {name: value for name, value in record.signals.items() if name not in record.last_steps}
            record = self.records[job.name] = _Record(job["payload"], signals=early)
        return record

    def _can_wait(self, job: Job) -> bool:
        # A throttle has its own promises about when a snooze ends.
        return self.story.has_format(9) and not job.is_flow and job["queue"] in self.story.worked_queues and job["queue"] != "throttled"

    def _has_timed_out(self, record: _Record, name: str) -> bool:
        return name not in record.signals and record.last_steps.get(name, self.story.step) < self.story.step

    async def on_claim(self, job: Job, claimed: dict[str, Any]) -> None:
        story, record = self.story, self._record_of(job)
        if not self._can_wait(job) or not (record.last_steps or record.signals or self.rng.random() < 0.7):
            return
        if "for_s" in job["retry"] and not _has_fixed_input(job):
            return  # `RetryPeriods` could not tell which of its waits are new.
        name = self.rng.choice(NAMES)
        body = {"name": name, "timeout_s": delay_s(TIMEOUT_STEPS[name])}
        ended = (await story.call("POST", f"/v1/attempts/{claimed['lease_token']}:wait", body))["ended"]
        story.note(f"wait {job.name} for {name}: {ended}")
        if name not in record.last_steps:
            record.last_steps[name] = story.step + TIMEOUT_STEPS[name]
            job.new_waits_ms.append(story.now_ms)
        if _has_fixed_input(job):
            over = [each for each in record.last_steps if each in record.signals or self._has_timed_out(record, each)]
            expected = {each: record.signals.get(each) for each in over}
            story.expect("a wait gets its first signal, or else times out", ended == expected, f"{job.name} got {ended}, not {expected}")

    @action(3)
    async def signal(self) -> None:
        story = self.story
        job = story.pick(lambda job: job["waiting_for"]) if self.rng.random() < 0.6 else None
        job = job or story.pick(lambda job: self._can_wait(job) and (not job.is_finished or job["status"] == "DEAD"))
        if job is None or job["target"]["type"] == "http":
            return
        record, name = self._record_of(job), job["waiting_for"] or self.rng.choice(NAMES)
        response = await story.call("POST", job.path + ":signal", {"name": name, "value": story.step}, may_fail=(409,))
        story.note(f"signal {job.name} with {name}: {response}")
        is_late = name not in record.signals and (self._has_timed_out(record, name) or job["status"] == "CANCEL_REQUESTED")
        if _has_fixed_input(job):
            expected = {"error": 409} if is_late else {"is_first": name not in record.signals}
            story.expect("only a late signal is rejected, and the first one wins", response == expected, f"{job.name} got {response}")
        if "error" not in response:
            record.signals.setdefault(name, story.step)
            shown = await story.call("GET", job.path)
            is_as_promised = shown["status"] != "RETRYING" if job["waiting_for"] else shown["version"] == job["version"]
            story.expect(f"a signal {'wakes its sleeper' if job['waiting_for'] else 'moves no other job'}", is_as_promised, job.name)

    async def on_step(self) -> None:
        for job in self.story.select(lambda job: job["waiting_for"] and _has_fixed_input(job)):
            record, name = self._record_of(job), job["waiting_for"]
            is_open = name not in record.signals and not self._has_timed_out(record, name)
            self.story.expect("a job sleeps only while its wait is open", is_open, job.name)


def _has_fixed_input(job: Job) -> bool:
    """Return whether only a new payload can drop a job's waits. A parent or a task also loses them when an earlier job runs again."""
    return not job["children"] and not job["flow_task"]
