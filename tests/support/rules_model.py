"""A model of the rules that formats 8 and 9 change for job keys, parents, default options and results, on a group that begins in format 7.

The model holds plain objects and has none of the engine's indexes or counts. `engine_model.py` covers time, versions and leases, so here
a job is due either now or never. `RulesStory` sends random commands, and compares the engine with the model after each one.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import astuple, replace

from tests.support.builders import EngineGroup, a_create, an_id, must
from wheelsched.core.own_labels import DETAILS_LABEL
from wheelsched.model import commands as c
from wheelsched.model import keys
from wheelsched.model.blobs import make_ref, naming_key
from wheelsched.model.fan_out import is_waiting_parent
from wheelsched.model.flows import FlowTaskDefinition, encode_graph
from wheelsched.model.job_keys import OnConflict
from wheelsched.model.rows import (
    DEFAULTED_KNOWN,
    DEFAULTED_RETRY,
    DEFAULTED_TIMEOUT,
    JobSpec,
    JobState,
    decode_spec,
    encode_row,
    encode_spec,
    job_key_of,
    split_job,
)
from wheelsched.model.schedules import Definition, NextOccurrence
from wheelsched.model.states import FINAL, Outcome, Status

S = Status
WAITING: Final = (S.SCHEDULED, S.QUEUED, S.RETRYING)
LEASED: Final = (S.RUNNING, S.CANCEL_REQUESTED)
STORED_STATUSES: Final = frozenset((*WAITING, *LEASED, S.SUCCEEDED, S.DEAD, S.CANCELLED, S.SKIPPED))
NEVER_MS: Final = 30 * 86_400_000


@dataclass(eq=False)
class ModelJob:
    job_id: bytes
    status: Status
    task: str = ""
    has_key: bool = False
    attempt: int = 0
    max_attempts: int = 3
    timeout_ms: int = 60_000
    lacks_retry: bool = False
    lacks_timeout: bool = False
    successors: list[ModelJob] = field(default_factory=list)
    has_started: bool = False
    children: list[ModelJob] = field(default_factory=list)
    is_child: bool = False
    waits_for_children: bool = False
    needs_success: bool = False
    result_blob: str = ""

    @property
    def is_superseded(self) -> bool:
        return any(successor.has_started for successor in self.successors)


class RulesStory:
    """The engine and the model on the same commands. `reached` counts the situations that the rules are about."""

    def __init__(self, seed: int) -> None:
        self.rng, self.group = random.Random(seed), EngineGroup()
        self.group.state.format = 7
        self.has_switched = False
        self.jobs: list[ModelJob] = []
        self.reached: Counter[str] = Counter()
        self._job_count = 0

    def play(self, step_count: int) -> None:
        weights = {self.create: 4, self.fan_out: 0.7, self.claim: 6, self.end_attempt: 4, self.set_defaults: 1}
        weights |= {self.run_now: 1, self.cancel: 0.5, self.discard: 1.5, self.redrive_parent: 1.5 * self.has_switched}
        weights |= {self.run_flow: 0.5}
        for _ in range(step_count):
            self.rng.choices(list(weights), list(weights.values()))[0]()
            self._settle()

    def switch(self) -> None:
        """Add a job with the key in every status, and switch to format 8."""
        for status in sorted(STORED_STATUSES):
            self._create_in_status(status)
            self._settle()
        assert {job.status for job in self.jobs} == STORED_STATUSES
        self.group.do(c.RaiseFormat(8))
        self.has_switched = True
        self._settle()

    def switch_to_format_9(self) -> None:
        self.group.do(c.RaiseFormat(9))
        self._settle()

    def _create_in_status(self, status: Status) -> None:
        job, command = self._new_job(is_delayed=status is S.SCHEDULED, start_deadline_ms=0 if status is S.SKIPPED else -1)
        self._create_with_key(job, command, OnConflict.ALLOW)
        self._settle()
        if status is S.SKIPPED:
            self.group.do(c.ExpireAttempt(job.job_id, 0, 0, 0, 0))
            job.status = S.SKIPPED
        elif status not in (S.SCHEDULED, S.QUEUED):
            self._claim(job)
            if status is S.CANCEL_REQUESTED:
                self._cancel(job)
            elif status is not S.RUNNING:
                endings = {S.RETRYING: "back off", S.SUCCEEDED: "succeed", S.DEAD: "fail for good", S.CANCELLED: "give up"}
                self._end_attempt(job, endings[status])

    # Commands, each with its effect on the model.

    def create(self) -> None:
        job, command = self._new_job(is_delayed=self.rng.random() < 0.2)
        if self.rng.random() < 0.75:
            self._create_with_key(job, command, self.rng.choice((OnConflict.REPLACE,) * 3 + (OnConflict.KEEP, OnConflict.ALLOW)))
        else:
            must(self.group.do(command))
            self.jobs.append(job)

    def _new_job(self, *, is_delayed: bool = False, **spec: int) -> tuple[ModelJob, c.Create]:
        self._job_count += 1
        job = ModelJob(b"", S.SCHEDULED if is_delayed else S.QUEUED, self.rng.choice(("send", "send", "index", "index", "")))
        if self.has_switched:
            job.lacks_retry, job.lacks_timeout = self.rng.random() < 0.5, self.rng.random() < 0.5
            spec["defaulted"] = DEFAULTED_KNOWN | DEFAULTED_RETRY * job.lacks_retry | DEFAULTED_TIMEOUT * job.lacks_timeout
        options = {"max_attempts": job.max_attempts, "timeout_ms": job.timeout_ms, "labels": {"task": job.task} if job.task else {}}
        command = a_create(f"job{self._job_count}", delay_ms=NEVER_MS * is_delayed, **options, **spec)
        job.job_id = command.job_id
        return job, command

    def _create_with_key(self, job: ModelJob, command: c.Create, on_conflict: OnConflict) -> None:
        job.has_key = True
        same_key = [other for other in self.jobs if other.has_key and other.status not in FINAL and on_conflict is not OnConflict.ALLOW]
        rivals = [other for other in same_key if not self.has_switched or not job.task or other.task in ("", job.task)]
        self.reached["another task is left alone"] += len(rivals) < len(same_key)
        reply = self.group.do(replace(c.CreateWithKey(*astuple(command)), job_key="k", on_conflict=int(on_conflict)))
        named: list[ModelJob] = []
        if on_conflict is OnConflict.KEEP:
            named = [other for other in rivals if other.status is not S.CANCEL_REQUESTED and not other.is_superseded][-1:]
        else:
            for other in rivals:
                if other.status in WAITING:
                    other.status = S.CANCELLED
                    named.append(other)
                elif self.has_switched and not other.is_superseded:
                    other.successors.append(job)
        assert (reply.refusal, reply.others) == ("", tuple(other.job_id for other in named)), "conflicts"
        if on_conflict is not OnConflict.KEEP or not named:
            self.jobs.append(job)

    def fan_out(self) -> None:
        needs_success = self.has_switched and self.rng.random() < 0.7
        parent, command = self._new_job(needs_child_success=needs_success)
        parent.status, parent.waits_for_children, parent.needs_success = S.SCHEDULED, True, needs_success
        key = parent.job_id.hex() if self.group.state.format >= 9 else ""
        must(self.group.do(c.CreateInFanOut(*astuple(command), job_key=key, close_within_ms=60_000)))
        for _ in range(self.rng.randint(1, 2)):
            child, command = self._new_job()
            child.is_child = True
            must(self.group.do(c.CreateInFanOut(*astuple(command), job_key=key, parent=parent.job_id)))
            parent.children.append(child)
        must(self.group.do(c.CloseParent(parent.job_id, "acme")))
        self.jobs += [parent, *parent.children]
        if key:
            rival = c.CreateWithKey(*astuple(a_create(f"rival{self._job_count}")), job_key=key, on_conflict=int(OnConflict.KEEP))
            assert self.group.do(rival).others == (parent.job_id,), "conflicts"
            self.reached["a child with a key is no rival"] += 1

    def run_flow(self) -> None:
        """Run a schedule's flow by hand, and compare the payload's details of the flow and of a task that inherits its payload."""
        self._job_count += 1
        name, is_format_9 = f"run{self._job_count}", self.group.state.format >= 9
        graph = encode_graph([FlowTaskDefinition("inherits", "flows", encode_spec(JobSpec()))])
        spec = encode_spec(JobSpec(graph=graph, labels={DETAILS_LABEL: "the template's"}))
        definition = Definition(an_id(f"schedule of {name}"), "acme", name, "flows", spec=spec, payload=b"1")
        assert not self.group.do(c.PutSchedule(encode_row(definition), NextOccurrence())).refusal
        payload, details = self.rng.choice(((None, None), (b"2", None), (b"2", "the run's"), (b"2", "")))
        reply = self.group.do(c.StartManualRun(an_id(name), "acme", name, payload=payload, payload_details=details))
        expected = details if is_format_9 and details is not None else "the template's"
        (task,) = (job for _, before, job in self.group.changes() if before is None and job.job_id != must(reply).job_id)
        assert (self._details(reply.state), self._details(task)) == (expected, expected * is_format_9), "details"
        self.reached["a task inherits its payload's details" if is_format_9 else "a task inherits only the payload"] += bool(expected)
        self.reached["a run has its own details" if is_format_9 else "a run's details are ignored"] += bool(details)

    def _details(self, job: JobState) -> str:
        row = self.group.reader.get(keys.JOBS, job_key_of(self.group.group, job))
        return decode_spec(split_job(row)[0]).labels.get(DETAILS_LABEL, "")

    def claim(self) -> None:
        if job := self._pick(S.QUEUED):
            self._claim(job)

    def _claim(self, job: ModelJob) -> None:
        queue_attempts = self.rng.choice((2, 4))
        self.group.do(c.Claim([(job.job_id, 0)], 45_000, "w", retry=(queue_attempts, -1, -1) if self.has_switched else None))
        job.status, job.attempt, job.has_started = S.RUNNING, job.attempt + 1, True
        if job.lacks_retry:
            job.max_attempts = queue_attempts
            self.reached["the queue's policy applies"] += 1
        for other in self.jobs:
            if other.status in WAITING and any(successor is job for successor in other.successors):
                other.status = S.CANCELLED
                self.reached["a start ends a waiting retry"] += 1

    def set_defaults(self) -> None:
        if not self.has_switched or not (job := self._pick(*LEASED)):
            return
        max_attempts, timeout_ms = self.rng.choice((0, 1, 5)), self.rng.choice((-1, 1_000, 10_800_000))
        state, is_stale = self._state(job), self.rng.random() < 0.2
        retry = (max_attempts, -1, -1) if max_attempts else None
        reply = self.group.do(c.SetDefaults(job.job_id, state.attempt, state.fencing + is_stale, "acme", retry, timeout_ms))
        assert reply.refusal == "stale-lease" * is_stale
        if not is_stale and job.lacks_retry and max_attempts:
            job.max_attempts, job.lacks_retry = max_attempts, False
            self.reached["the function's policy applies"] += 1
        if not is_stale and job.lacks_timeout and timeout_ms >= 0:
            job.timeout_ms, job.lacks_timeout = timeout_ms, False
            self.reached["the function's timeout applies"] += 1

    def end_attempt(self) -> None:
        if job := self._pick(*LEASED):
            endings = ("succeed", "succeed", "fail", "back off", "fail for good", "expire", "release")
            self._end_attempt(job, self.rng.choice(endings + ("succeed with a blob",) * self.has_switched))

    def _end_attempt(self, job: ModelJob, ending: str) -> None:
        state, ref = self._state(job), make_ref(self.group.now_ms, job.job_id[:10])
        lease = (job.job_id, state.attempt, state.fencing)
        command, status = {
            "succeed": (c.Complete(*lease, Outcome.SUCCEEDED, 0), S.SUCCEEDED),
            "succeed with a blob": (c.SucceedWithBlob(*lease, ref, 70_000, ""), S.SUCCEEDED),
            "fail": (c.Complete(*lease, Outcome.RETRYABLE_FAILURE, 0), S.QUEUED),
            "back off": (c.Complete(*lease, Outcome.RETRYABLE_FAILURE, 0, retry_after_ms=NEVER_MS), S.RETRYING),
            "fail for good": (c.Complete(*lease, Outcome.FATAL_FAILURE, 0), S.DEAD),
            "give up": (c.Complete(*lease, Outcome.CANCELLED, 0), S.CANCELLED),
            "expire": (c.ExpireAttempt(*lease, Outcome.LEASE_EXPIRED, 0), S.QUEUED),
            "release": (c.ReleaseLease(*lease), S.QUEUED),
        }[ending]
        must(self.group.do(command))
        if job.status is S.CANCEL_REQUESTED and status is not S.SUCCEEDED:
            status = S.CANCELLED
        elif status in WAITING and ending != "release" and job.attempt >= job.max_attempts:
            status = S.DEAD
        elif status in WAITING and job.is_superseded:
            status = S.CANCELLED
            self.reached["a replaced job is not retried"] += 1
        if status is S.DEAD and job.is_superseded:
            status = S.CANCELLED if self.group.state.format >= 9 else S.DEAD
            self.reached["a replaced job leaves no dead letter" if status is S.CANCELLED else "a replaced job dies"] += 1
        job.status = status
        job.attempt -= ending == "release"
        job.result_blob = ref if ending == "succeed with a blob" else ""

    def run_now(self) -> None:
        if (job := self._pick(S.SCHEDULED, S.RETRYING)) and not job.waits_for_children:
            must(self.group.do(c.RunNow(job.job_id, "acme")))
            job.status = S.QUEUED

    def redrive_parent(self) -> None:
        parents = [job for job in self.jobs if job.status is S.DEAD and any(child.status is not S.SUCCEEDED for child in job.children)]
        if not (parents := [job for job in parents if job.needs_success]):
            return
        parent, is_format_9 = self.rng.choice(parents), self.group.state.format >= 9
        regardless = is_format_9 and self.rng.random() < 0.3
        reply = self.group.do((c.RedriveRegardless if regardless else c.Redrive)(parent.job_id, "acme"))
        is_rejected = not is_format_9 or (not regardless and any(child.status is S.CANCELLED for child in parent.children))
        assert reply.refusal == "parent-unfinished" * is_rejected
        if is_rejected:
            return
        parent.status, parent.waits_for_children, parent.needs_success = S.SCHEDULED, True, not regardless
        self.reached["a parent is told to run regardless" if regardless else "a parent takes its dead children along"] += 1
        for child in parent.children:
            if child.status is S.DEAD and not regardless:
                child.status, child.attempt = S.QUEUED, 0

    def cancel(self) -> None:
        if (job := self._pick(*WAITING, S.RUNNING)) and not job.children:
            self._cancel(job)

    def _cancel(self, job: ModelJob) -> None:
        must(self.group.do(c.Cancel(job.job_id, "acme")))
        job.status = S.CANCEL_REQUESTED if job.status is S.RUNNING else S.CANCELLED

    def discard(self) -> None:
        if (job := self._pick(*FINAL)) and not job.children and not job.is_child:
            assert not self.group.do(c.DiscardJob(job.job_id, "acme", finished=True)).refusal
            self.jobs.remove(job)
            self.reached["a blob goes with its job"] += bool(job.result_blob)

    def _pick(self, *statuses: Status) -> ModelJob | None:
        jobs = [job for job in self.jobs if job.status in statuses]
        return self.rng.choice(jobs) if jobs else None

    def _state(self, job: ModelJob) -> JobState:
        state = self.group.state_of(job.job_id)
        assert state is not None
        return state

    # After each command.

    def _settle(self) -> None:
        """Fire what is due, as a leader would, and compare every job with the model."""
        self.group.fire(*(state for state in map(self._state, self.jobs) if state.held and not is_waiting_parent(state)))
        self.group.advance(1)
        for parent in self.jobs:
            if parent.waits_for_children and all(child.status in FINAL for child in parent.children):
                has_failed = any(child.status is not S.SUCCEEDED for child in parent.children)
                parent.status, parent.waits_for_children = S.DEAD if has_failed and parent.needs_success else S.QUEUED, False
                if has_failed and self.has_switched:
                    self.reached["a child stops its parent" if parent.needs_success else "a parent runs regardless"] += 1
        for job in self.jobs:
            state = self._state(job)
            assert self.group.seen(state) is job.status, "statuses"
            assert (state.max_attempts, state.timeout_ms) == (job.max_attempts, job.timeout_ms), "options"
        number = self.group.group
        references = {key for key in self.group.reader.families[keys.META] if key.startswith(naming_key(number, "blob_"))}
        assert references == {naming_key(number, job.result_blob, job.job_id) for job in self.jobs if job.result_blob}, "blobs"
