"""The golden log of a format: entries that use every command, each with a checksum of what it writes.

`python -m tests.formats.golden` records the working tree's format, which is allowed until that format is released. This module imports
only names that format 1 had, so that the format 1 release could record its own log.
"""

from __future__ import annotations

import lzma
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import msgspec

from wheelsched.cluster.replication.checksums import fold
from wheelsched.core.ids import keyed_job_id
from wheelsched.engine import GroupStateMachine, JobCache, Transaction
from wheelsched.model import commands as c
from wheelsched.model import keys
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.cluster import GroupPlacementRow, MemberRow
from wheelsched.model.events import EventFilter, QueueTroubleRow, SinkCursorRow, SinkRow
from wheelsched.model.flows import FlowTaskDefinition, encode_graph
from wheelsched.model.rewinds import OTHER_ROWS, WrongSpan
from wheelsched.model.rows import (
    DEFAULTED_RETRY,
    GroupState,
    JobSpec,
    JobState,
    QueueSettings,
    decode_course,
    decode_state,
    encode_row,
    encode_spec,
    status_of,
    with_retry,
)
from wheelsched.model.schedules import Course, Definition, NextOccurrence, SuccessorOccurrence
from wheelsched.model.states import Outcome, Status
from wheelsched.model.tenants import TenantRow
from wheelsched.store.memory import MemoryStore

FOLDER: Final = Path(__file__).parent
DATA, META = 0, keys.META_GROUP
MINUTE_MS, DAY_MS = 60_000, 86_400_000
Line = tuple[int, bytes, int, int]  # the group, the entry, the checksum that replicas compare, and one of all bytes written


class Replica:
    """Applies entries to rows in memory, as a node does."""

    def __init__(self) -> None:
        self.store, self._job_cache = MemoryStore(), JobCache()
        self.states = {DATA: GroupState(), META: GroupState()}
        self.written: list[tuple[str, bytes, bytes]] = []

    def apply(self, group: int, payload: bytes) -> tuple[Line, list[c.Reply]]:
        state, txn = self.states.setdefault(group, GroupState()), Transaction(group, self.store, None, self._job_cache)
        replies, _ = GroupStateMachine(group).apply(state, txn, c.decode_entry(payload))
        txn.finish()
        self.store.write(txn.writes, txn.ranges)
        state.digest = fold(state.digest, txn.writes, txn.ranges)
        rows = sorted((family, key, row) for family, of_family in txn.writes.items() for key, row in of_family.items())
        self.written += [(family, key, row) for family, key, row in rows if row]
        counters: tuple[int, ...] = (
            state.time_ms,
            state.watermark_ms,
            state.fencing,
            state.order,
            state.event_count,
            *filter(None, [state.unrecorded_fencing]),
        )
        if trusted_ms := getattr(state, "trusted_ms", 0):
            counters = (*counters, trusted_ms)
        return (group, payload, state.digest, crc32(repr((rows, txn.ranges, counters)).encode())), replies


class Writer:
    """Draws commands that fit the rows, so that most take effect and some are rejected."""

    def __init__(self, format_version: int) -> None:
        self.replica, self.lines = Replica(), list[Line]()
        self.effective: set[type] = set()
        self._format, self._rng, self._now_ms = format_version, random.Random(1), 1_800_000_000_000
        self._doubt: dict[str, int] = {}

    def enter(self, group: int, *commands: Any) -> None:
        entry = c.EntryPayload(self._format, self._now_ms, list(commands), True, **self._doubt)
        line, replies = self.replica.apply(group, c.encode_entry(entry))
        self.lines.append(line)
        self.effective |= {type(command) for command, reply in zip(commands, replies, strict=True) if not reply.refusal}

    def write(self) -> None:
        if self._format > 1:
            for group in (META, DATA):
                self.enter(group, c.RaiseFormat(self._format))
        for command in self._of_meta():
            if self._format > 2 and hasattr(command, "author"):  # with the same author, it would count as a resent command
                command = msgspec.structs.replace(command, author=self._author())
            self.enter(META, command)
        for _ in range(1_200):
            self._now_ms += self._rng.choice((0, 5, 1_000, 20_000))
            draw = self._rng.choice((self._creates, self._claim, self._claim, self._ends, self._ends, self._change, self._schedule))
            self.enter(DATA, *draw(), c.Fire(self._now_ms, [(job.job_id, job.version) for job in self._held_and_due()]))
        for _ in range(300 if self._format > 1 else 0):
            self._now_ms += self._rng.choice((0, 5, 1_000, 20_000))
            draw = self._rng.choice((self._creates_with_keys, self._claim_with_keys, self._ends, self._change))
            self.enter(DATA, *draw(), c.Fire(self._now_ms, [(job.job_id, job.version) for job in self._held_and_due()]))
        spec = encode_spec(JobSpec())
        burst = [c.Create(number.to_bytes(16, "big"), "b" * 60, "q" * 60, 1, -1, DAY_MS, 0, 0, spec, b"1") for number in range(1_300)]
        self.enter(DATA, *burst)
        if self._format > 1:
            self._snooze_often()
            self._delete_finished()
            self._limit_flows()
            self._succeed_without_result()
            self._decide_ahead()
            self._claim_on_create()
        if self._format > 2:
            self._replace_and_keep()
            self._repair_flow()
            self._resend_pause()
            self._debounce()
            self._pace_a_key()
            self._pause_for_a_time()
            self._retry_for_a_period()
            self._fan_out()
            self._acknowledge()
            self._checkpoint_and_log()
        if self._format > 3:
            self._number_checkpoints()
            self._redrive_children()
            self._abandon_children()
            self._change_input()
            self._change_input_of_running_tasks()
            self._start_late()
            self._report_late()
            self._store_blobs()
            self.enter(META, c.PutQueue("a", "hooks", encode_row(QueueSettings(retry_on=(404, 409)))))
        if self._format > 4:
            self.enter(META, c.PutQueue("a", "hooks", encode_row(QueueSettings(count_every_response=True, connect_when_due=True))))
            self.enter(META, c.PutQueue("a", "ledger", encode_row(QueueSettings(fair_keys=True, ordered_keys=True))))
            self._claim_keyed_jobs_on_create()
        if self._format > 5:
            self._snooze_with_a_reason()
            self._keep_keys_in_order()
            rule = ("https://old.example/v1", "https://new.example/v2", (("Authorization", "api"),))
            self.enter(META, c.PutQueue("a", "hooks", encode_row(QueueSettings(callback_rewrites=(rule,)))))
        if self._format > 7:
            self._replace_within_a_task()
            self._change_selected()
            self._redrive_cancelled_work()
            self._discard_a_flow()
            self._discard_parents()
            self._delete_a_limited_schedule()
            self._backfill_deleted_runs()
            self._fail_with_children()
            self._succeed_with_blobs()
            self._follow_queue_and_function()
            self._change_due_jobs()
            self._keep_for_own_retention()
            self._rewind()
        if self._format > 8:
            self._keep_slightly_early_runs()
        if self._format > 8:
            self._redrive_parents()
            self._change_a_timing()
            self._share_a_key("customer")
            self._pass_on_payload_details()
        for command in self._of_upkeep():
            self.enter(DATA, command)
        if self._format > 1:
            self._delete_queue()
        self.enter(META, c.DropTenant("b", self._author()))
        for group in (DATA, DATA, DATA, META):
            self.enter(group, c.WipeTenant("b"))
        if self._format > 7:  # Another group switches only after it has started a job.
            create = c.Create(b"u" * 16, "a", "q", 1, -1, 0, 0, 0, spec, b"1")
            self.enter(DATA + 1, create, c.Fire(self._now_ms), c.Claim([(create.job_id, 1)], MINUTE_MS, "w"), c.RaiseFormat(8))
        if self._format > 7:
            self._doubt_the_clock()
            self._move_by_local_time()
            self._retry_on_a_curve()
        if self._format > 8:
            self._fail_after_the_successor()
            self._replace_beside_other_tasks()
            self._expire_before_the_key()
            self._wait_for_signals()
            self._earn_attempts()
            self._run_while_running()
            self._snooze_in_a_period()

    def _pass_on_payload_details(self) -> None:
        """Run a schedule's flow with the template's payload, and with others that have details or none. Its task inherits each."""
        graph = encode_graph([FlowTaskDefinition("inherits", "detailed", encode_spec(JobSpec(labels={"task": "t"})))])
        spec = encode_spec(JobSpec(graph=graph, labels={"wheelsched.details": "old"}))
        definition = Definition(b"e" * 16, "a", "detailed", "detailed", every_ms=DAY_MS, spec=spec, payload=b"1")
        self.enter(DATA, c.PutSchedule(encode_row(definition), NextOccurrence(self._now_ms + DAY_MS)))
        for payload, details in ((None, None), (b"2", "new"), (b"3", "")):
            self.enter(DATA, c.StartManualRun(self._rng.randbytes(16), "a", "detailed", payload=payload, payload_details=details))

    def _move_by_local_time(self) -> None:
        """Decide an occurrence that has a local time ahead, undo that, and move the occurrence into the past."""
        definition = Definition(b"l" * 16, "a", "local", "q", cron="0 9 * * *", zone="Europe/Berlin", spec=encode_spec(JobSpec()))
        first, second, moved = (
            NextOccurrence(self._now_ms + by_ms, "=local", "2026a", "digest", local=(number, number + 1))
            for number, by_ms in enumerate((MINUTE_MS, DAY_MS, -MINUTE_MS))
        )
        self.enter(DATA, c.PutSchedule(encode_row(definition), first), c.CreateOccurrenceJobEarly("a", "local", 1, first.at_ms, second))
        for pending in (second, first):
            self.enter(DATA, c.ApplyTimeZoneUpdate("a", "local", 1, pending.at_ms, moved))

    def _doubt_the_clock(self) -> None:
        """Create tokens, with their audit entries, before and under a clock that is far ahead of the trusted time."""
        self.enter(META, c.CreateToken("", b"o" * 32, "old", 1, None, self._now_ms + DAY_MS, self._author()))
        self._now_ms, self._doubt = self._now_ms + 4_000 * DAY_MS, {"doubt_ms": 4_000 * DAY_MS}
        self.enter(META, c.CreateToken("", b"p" * 32, "new", 1, None, 0, self._author()))
        self._now_ms, self._doubt = self._now_ms - 4_000 * DAY_MS, {}
        self.enter(META, c.RecordAudit(self._author(), "", "one"), c.RecordAudit(self._author(), "", "two"))

    def _run(self, job_id: bytes, outcome: Outcome, retry_after_ms: int = -1) -> None:
        self.enter(DATA, c.Fire(self._now_ms), c.Claim([(job_id, 0)], 45_000, "w"))
        (job,) = [job for job in self._jobs(Status.RUNNING) if job.job_id == job_id]
        self.enter(DATA, c.Complete(job_id, job.attempt, job.fencing, outcome, 0, retry_after_ms=retry_after_ms))

    def _start(self, job_id: bytes = b"") -> tuple[bytes, int, int]:
        """Claim a job, which is a new one by default, and return the fields of its lease token."""
        if not job_id:
            job_id = self._rng.randbytes(16)
            self.enter(DATA, c.Create(job_id, "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"1"))
        self.enter(DATA, c.Fire(self._now_ms), c.Claim([(job_id, 0)], 45_000, "w"))
        (job,) = [job for job in self._jobs(Status.RUNNING) if job.job_id == job_id]
        return job_id, job.attempt, job.fencing

    def _acknowledge(self) -> None:
        """End an acknowledged attempt in each way."""
        for end in (
            lambda lease: c.ExpireAttempt(*lease, Outcome.LEASE_EXPIRED, 0),
            lambda lease: c.ExpireAttempt(*lease, Outcome.TIMED_OUT, 0),
            lambda lease: c.ReleaseLease(*lease),
            lambda lease: c.ReleaseLease(*lease, undelivered=True),
            lambda lease: c.ReleaseLease(*lease, delay_ms=1_000),
            lambda lease: c.Complete(*lease, Outcome.RETRYABLE_FAILURE, 0),
            lambda lease: c.Complete(*lease, Outcome.SUCCEEDED, 0),
        ):
            lease = self._start()
            self.enter(DATA, c.Acknowledge(*lease))
            self.enter(DATA, c.Acknowledge(*lease), end(lease), c.Acknowledge(*lease))

    def _report_late(self) -> None:
        """Report a success and a snooze, twice each, after an acknowledged attempt has expired."""
        for end in (lambda lease: c.Complete(*lease, Outcome.SUCCEEDED, 0, b"", b"7"), lambda lease: c.ReleaseLease(*lease, delay_ms=1)):
            lease = self._start()
            self.enter(DATA, c.Acknowledge(*lease), c.ExpireAttempt(*lease, Outcome.LEASE_EXPIRED, 0))
            self.enter(DATA, end(lease), end(lease))

    def _succeed_with_blobs(self) -> None:
        """Store results as blobs, on time and late, and reject an old blob. Repeat each report, then discard one job and purge another."""
        ref, leases = f"blob_{self._now_ms:012x}{0:020x}", [self._start() for _ in range(3)]
        self.enter(DATA, c.Acknowledge(*leases[2]), c.ExpireAttempt(*leases[2], Outcome.LEASE_EXPIRED, 0))
        for lease in leases:
            self.enter(DATA, *(c.SucceedWithBlob(*lease, each, 70_000, "a") for each in ("blob_" + "0" * 32, ref, ref[:-1] + "1")))
        self.enter(DATA, c.DiscardJob(leases[0][0], "a", finished=True))
        self.enter(DATA, c.PurgeFinishedJobs("a", "q", Status.SUCCEEDED, self._now_ms + 1))

    def _store_blobs(self) -> None:
        """Store a whole blob and part of another, and delete both, sending each command twice."""
        puts = c.PutBlobPiece("a", "blob_1", 3, 0, b"abc"), c.PutBlobPiece("a", "blob_2", 200_000, 1, b"d")
        for command in (*puts, c.DropBlob("a", "blob_2"), c.DropBlob("a", "blob_1")):
            self.enter(DATA, command, command)

    def _checkpoint_and_log(self) -> None:
        """Store checkpoints and long logs in more runs than are kept. Add to the log after a timeout, then change and delete the job."""
        from wheelsched.core.job_logs import NumberedLine

        lines = [NumberedLine(number, self._now_ms, "info", "é" * 1_000) for number in (1, 1, 5, *[0] * 40)]
        lease = self._start()
        for number in range(12):
            append = c.AppendLog(*lease, lines[: 3 + 40 * (number < 2)], dedup_id=7, is_over_quota=number == 3)
            self.enter(DATA, c.SaveCheckpoint(*lease, b"%d" % number), append, append, c.ReleaseLease(*lease))
            self.enter(DATA, c.SaveCheckpoint(*lease, b"0"), c.AppendLog(*lease, lines))
            lease = self._start(lease[0])
        job_id = lease[0]
        self.enter(DATA, c.Acknowledge(*lease), c.ExpireAttempt(*lease, Outcome.TIMED_OUT, 0), c.AppendLog(*lease, lines[:1]))
        self.enter(DATA, c.Redrive(job_id, "a", MINUTE_MS), c.UpdateJob(job_id, "a", payload=b"[2]"), c.AppendLog(*lease, lines[:3]))
        self.enter(DATA, c.Cancel(job_id, "a"), c.DiscardJob(job_id, "a", finished=True))

    def _number_checkpoints(self) -> None:
        """Store checkpoints out of order and without a number, and start again from 1 in the next attempt."""
        lease = self._start()
        for number in (2, 1, 2, 0, 3):
            self.enter(DATA, c.SaveCheckpoint(*lease, b"%d" % self._rng.getrandbits(8), number=number))
        self.enter(DATA, c.ReleaseLease(*lease))
        self.enter(DATA, c.SaveCheckpoint(*self._start(lease[0]), b"", number=1))

    def _create_in_fan_out(self, parent: bytes = b"", close_within_ms: int = 0, **options: Any) -> bytes:
        job_id, spec = self._rng.randbytes(14) + bytes(2), encode_spec(JobSpec(start_deadline_ms=10_000))
        command = c.CreateInFanOut(job_id, "a", "fan", 1, -1, 0, 0, 0, spec, b"1", parent=parent, close_within_ms=close_within_ms)
        self.enter(DATA, msgspec.structs.replace(command, **options))
        return job_id

    def _change_selected(self) -> None:
        def change(inner: Any, status: Status, **options: Any) -> None:
            self.enter(DATA, c.ChangeSelected(inner.job_id, inner, tally, 1 << status, **options))

        tally = (2**64 - 1 - self._now_ms).to_bytes(8) + bytes(8)
        parent = self._create_in_fan_out(close_within_ms=DAY_MS)
        children = [self._create_in_fan_out(parent) for _ in range(102)]
        running = self._start()[0]
        change(c.Cancel(running, "a"), Status.QUEUED)
        change(c.Cancel(running, "a"), Status.RUNNING, if_version=1)
        change(c.Cancel(running, "a"), Status.RUNNING)
        change(c.Cancel(parent, "a"), Status.SCHEDULED, members=(children[0],))
        self._now_ms += 3 * DAY_MS
        tally = (2**64 - 1 - self._now_ms).to_bytes(8) + bytes(8)
        change(c.DiscardJob(children[0], "a", finished=True), Status.CANCELLED)

    def _redrive_children(self) -> None:
        """Redrive one child while its parent runs and one while it waits for a retry, and use the parent's job key meanwhile."""
        parent = self._create_in_fan_out(close_within_ms=MINUTE_MS, job_key="parent")
        children = [self._create_in_fan_out(parent, minute_max=2) for _ in range(3)][:2]
        self.enter(DATA, c.CloseParent(parent, "a"))
        for child in children:
            self._run(child, Outcome.FATAL_FAILURE)
        lease = self._start(parent)
        self.enter(DATA, c.SaveCheckpoint(*lease, b"1"), c.Redrive(children[0], "a"), c.Complete(*lease, Outcome.RETRYABLE_FAILURE, 0))
        self.enter(DATA, c.Fire(self._now_ms), c.Claim([(parent, 0)], 45_000, "w"))
        self._now_ms += 20_000
        for on_conflict in (1, 2):
            self._create_in_fan_out(close_within_ms=MINUTE_MS, job_key="parent", on_conflict=on_conflict)
        self._run(children[0], Outcome.SUCCEEDED)
        self._run(parent, Outcome.RETRYABLE_FAILURE, 50_000)
        self.enter(DATA, c.Redrive(children[1], "a"))

    def _redrive_parents(self) -> None:
        """Redrive a parent whose dead child is beyond the first step, and then run it without that child."""
        spec = encode_spec(JobSpec(needs_child_success=True))
        parent = self._create_in_fan_out(close_within_ms=MINUTE_MS, spec=spec)
        *others, last = [self._create_in_fan_out(parent) for _ in range(101)]
        self.enter(DATA, c.CloseParent(parent, "a"), c.Fire(self._now_ms), c.Claim([(child, 0) for child in others], 45_000, "w"))
        running = [job for job in self._jobs(Status.RUNNING) if job.job_id in others]
        self.enter(DATA, *(c.Complete(job.job_id, job.attempt, job.fencing, Outcome.SUCCEEDED, 0) for job in running))
        for redrive in (c.Redrive, c.RedriveRegardless):
            self._run(last, Outcome.FATAL_FAILURE)
            self.enter(
                DATA, c.Fire(self._now_ms, [(job.job_id, job.version) for job in self._jobs(Status.SCHEDULED) if job.job_id == parent])
            )
            self.enter(DATA, redrive(parent, "a"))
            self.enter(DATA, c.CancelChildren(b"", 100))

    def _share_a_key(self, job_key: str) -> None:
        """Give children their parent's job key, and replace the key's jobs while they run. No older format has such a command."""
        parent = self._create_in_fan_out(close_within_ms=MINUTE_MS, job_key=job_key)
        children = [self._create_in_fan_out(parent, job_key=job_key) for _ in range(2)]
        self.enter(DATA, c.CloseParent(parent, "a"))
        self._create_in_fan_out(close_within_ms=MINUTE_MS, job_key=job_key, on_conflict=2)
        self._run(children[0], Outcome.SUCCEEDED)

    def _change_a_timing(self) -> None:
        for every_ms in (MINUTE_MS, DAY_MS):
            definition = Definition(b"t" * 16, "a", "retimed", "q", every_ms=every_ms, spec=encode_spec(JobSpec()))
            self.enter(DATA, c.PutSchedule(encode_row(definition), NextOccurrence(self._now_ms + every_ms)))

    def _abandon_children(self) -> None:
        """Let an inner parent miss its close deadline, and cancel first such a parent and then the outer one."""
        for cancels_inner in (True, False):
            outer = self._create_in_fan_out(close_within_ms=MINUTE_MS)
            inner = self._create_in_fan_out(outer, 1_000)
            self._create_in_fan_out(inner)
            self._now_ms += 1_000
            self.enter(DATA, c.Fire(self._now_ms, [(inner, 1)]), c.Cancel(inner if cancels_inner else outer, "a"), c.CancelChildren(b"", 6))

    def _start_flow(self, queue: str) -> tuple[bytes, bytes]:
        """Create a flow with one task in `queue`, and return the ids of the flow and of the task's job."""
        flow_id, graph = self._rng.randbytes(16), encode_graph([FlowTaskDefinition("a", queue, encode_spec(JobSpec()))])
        self.enter(DATA, c.CreateFlow(flow_id, "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec(graph=graph)), b"1"))
        (task,) = [job.job_id for job in self._jobs(Status.QUEUED) if job.queue == queue]
        return flow_id, task

    def _redrive_cancelled_work(self) -> None:
        """Redrive the task of a dead flow that was cancelled, and the child of a cancelled parent that has been purged."""
        flow_id, task = self._start_flow("cancelled")
        self._run(task, Outcome.FATAL_FAILURE)
        self.enter(DATA, c.Cancel(flow_id, "a"), c.Redrive(task, "a"))
        parent = self._create_in_fan_out(close_within_ms=MINUTE_MS, queue="purged")
        self._run(child := self._create_in_fan_out(parent), Outcome.FATAL_FAILURE)
        self.enter(DATA, c.Cancel(parent, "a"), c.PurgeFinishedJobs("a", "purged", Status.CANCELLED, self._now_ms + 1))
        self.enter(DATA, c.Redrive(child, "a"))
        self.enter(DATA, c.DiscardJob(child, "a"))

    def _discard_a_flow(self) -> None:
        """Discard a flow whose task has had two jobs."""
        flow_id, task = self._start_flow("twice")
        self._run(task, Outcome.SUCCEEDED)
        self.enter(DATA, c.ClearTasks(flow_id, "a", tasks=["a"]))
        (task,) = [job.job_id for job in self._jobs(Status.QUEUED) if job.queue == "twice"]
        self._run(task, Outcome.SUCCEEDED)
        self.enter(DATA, c.DiscardJob(flow_id, "a", finished=True))

    def _discard_parents(self) -> None:
        """Discard a dead parent whose child is waiting, and a cancelled one whose grandchild is still running."""
        dead = self._create_in_fan_out(close_within_ms=1_000)
        self._create_in_fan_out(dead)
        self._now_ms += 1_000
        self.enter(DATA, c.Fire(self._now_ms, [(dead, 1)]), c.DiscardJob(dead, "a"))
        outer = self._create_in_fan_out(close_within_ms=MINUTE_MS)
        lease = self._start(self._create_in_fan_out(self._create_in_fan_out(outer, MINUTE_MS)))
        self.enter(DATA, c.Cancel(outer, "a"), c.DiscardJob(outer, "a", finished=True))
        self.enter(DATA, c.CancelChildren(b"", 100))
        self.enter(DATA, c.Complete(*lease, Outcome.CANCELLED, 0), c.CancelChildren(b"", 100))
        outer = self._create_in_fan_out(close_within_ms=MINUTE_MS)
        self._create_in_fan_out(inner := self._create_in_fan_out(outer, MINUTE_MS))
        self.enter(DATA, c.Cancel(outer, "a"), c.DiscardJob(inner, "a", finished=True))  # before its own child has been cancelled

    def _delete_a_limited_schedule(self) -> None:
        """Delete a schedule while one of its flows runs and one waits for its `max_concurrency`, and then delete both."""
        spec = encode_spec(JobSpec(graph=encode_graph([FlowTaskDefinition("a", "retired", encode_spec(JobSpec()))])))
        definition = Definition(b"r" * 16, "a", "retired", "q", spec=spec, max_concurrency=1)
        runs = [self._rng.randbytes(16) for _ in range(2)]
        self.enter(DATA, c.PutSchedule(encode_row(definition), NextOccurrence()), *(c.StartManualRun(run, "a", "retired") for run in runs))
        self.enter(DATA, c.DropSchedule("a", "retired"))
        for run in runs:
            self.enter(DATA, c.Cancel(run, "a"), c.DiscardJob(run, "a", finished=True))

    def _change_input(self) -> None:
        """Rerun the task before one that has a checkpoint. (`_checkpoint_and_log` changes the payload of such a job.)"""
        spec, flow_id = encode_spec(JobSpec()), self._rng.randbytes(16)
        graph = encode_graph([FlowTaskDefinition("extract", "extract", spec), FlowTaskDefinition("load", "load", spec, (0,))])
        self.enter(DATA, c.CreateFlow(flow_id, "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec(graph=graph)), b"1"))
        for _ in range(2):
            self._run(next(job.job_id for job in self._jobs(Status.QUEUED) if job.queue == "extract"), Outcome.SUCCEEDED)
            lease = self._start(next(job.job_id for job in self._jobs(Status.QUEUED) if job.queue == "load"))
            self.enter(DATA, c.SaveCheckpoint(*lease, b"1"), c.Complete(*lease, Outcome.FATAL_FAILURE, 0))
            self.enter(DATA, c.ClearTasks(flow_id, "a", ["extract"]))

    def _change_input_of_running_tasks(self) -> None:
        """Let a task succeed that a running clean-up task has not waited for, and then one that it has."""
        spec = encode_spec(JobSpec())
        tasks = [FlowTaskDefinition(name, name, spec, after) for name, after in (("pay", ()), ("pack", ()), ("send", (0, 1)))]
        graph = encode_graph([*tasks, FlowTaskDefinition("tidy", "tidy", spec, (2,), when_ended=True)])
        self.enter(DATA, c.CreateFlow(self._rng.randbytes(16), "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec(graph=graph)), b"1"))
        queued = {job.queue: job.job_id for job in self._jobs(Status.QUEUED)}
        self._run(queued["pay"], Outcome.FATAL_FAILURE)
        lease = self._start(next(job.job_id for job in self._jobs(Status.QUEUED) if job.queue == "tidy"))
        self.enter(DATA, c.SaveCheckpoint(*lease, b"1"))
        self._run(queued["pack"], Outcome.SUCCEEDED)
        self.enter(DATA, c.Redrive(queued["pay"], "a"))
        self._run(queued["pay"], Outcome.SUCCEEDED)
        self.enter(DATA, c.SaveCheckpoint(*lease, b"2"), c.SaveCheckpoint(*lease, b"3", number=1), c.Complete(*lease, Outcome.SUCCEEDED, 0))

    def _start_late(self) -> None:
        """Create jobs before and after their start deadlines, and fail for the first time after a retry period has ended."""
        from wheelsched.core.job_logs import NumberedLine

        spec = encode_spec(JobSpec(max_attempts=1_000_000, retry_for_ms=1_000, start_deadline_ms=MINUTE_MS))
        in_time, too_late = self._rng.randbytes(16), self._rng.randbytes(16)
        for job_id, age_ms in ((in_time, 1_000), (too_late, DAY_MS)):
            self.enter(DATA, c.CreateBackdated(job_id, "a", "late", 1, self._now_ms - age_ms, 0, 0, 0, spec, b"1", minute_max=1_000))
        self.enter(DATA, c.Fire(self._now_ms), c.Claim([(too_late, 0)], 45_000, "w"))
        for _ in range(2):
            lease = self._start(in_time)
            self._now_ms += 2_000
            log = c.AppendLog(*lease, [NumberedLine(0, self._now_ms, "info", "line")] * 2, omitted=(1, 5))
            self.enter(DATA, log, c.Complete(*lease, Outcome.RETRYABLE_FAILURE, 0))

    def _replace_and_keep(self) -> None:
        """Replace a job that is overdue and one that waits for a retry. Keep a job with a short-lived key, but not a cancelled one."""

        def create(on_conflict: int, fingerprint: bytes = b"") -> bytes:
            job_id, spec = self._rng.randbytes(16), encode_spec(JobSpec(start_deadline_ms=60_000))
            self.enter(
                DATA, c.CreateWithKey(job_id, "a", "keys", 1, -1, 0, 0, 0, spec, b"1", fingerprint, job_key="k", on_conflict=on_conflict)
            )
            self._now_ms += 40_000
            return job_id

        create(3)
        self._run(create(3), Outcome.RETRYABLE_FAILURE, 50_000)
        job_id = create(3, bytes(16) + b"r")
        create(1, bytes(16) + b"r")
        self.enter(DATA, c.Fire(self._now_ms), c.Claim([(job_id, 0)], 45_000, "w"), c.Cancel(job_id, "a"))
        create(1)
        self.enter(DATA, c.Complete(job_id, 1, self.replica.states[DATA].fencing, Outcome.CANCELLED, 0))

    def _replace_within_a_task(self) -> None:
        """Debounce two tasks under one key, and replace a job that fails before its successor starts and one that fails afterwards."""

        def create(task: str, on_conflict: int = 2) -> bytes:
            job_id, spec = self._rng.randbytes(16), encode_spec(JobSpec(labels={"task": task}))
            options = {"job_key": "shared", "on_conflict": on_conflict, "max_delay_ms": MINUTE_MS if on_conflict == 2 else -1}
            self.enter(DATA, c.CreateWithKey(job_id, "a", "keys", 1, -1, 0, 0, 0, spec, b"1", **options))
            return job_id

        first = self._start(create("send"))
        second = self._start(create("send"))
        create("index", 1)
        create("index")
        third = create("send")
        self.enter(DATA, c.Complete(*first, Outcome.RETRYABLE_FAILURE, 0), c.Complete(*second, Outcome.RETRYABLE_FAILURE, 0))
        self._run(third, Outcome.SUCCEEDED)

    def _fail_after_the_successor(self) -> None:
        lease = self._start(self._create_with_key("superseded"))
        self._run(self._create_with_key("superseded", on_conflict=2), Outcome.SUCCEEDED)
        self.enter(DATA, c.Complete(*lease, Outcome.FATAL_FAILURE, 0))

    def _replace_beside_other_tasks(self) -> None:
        """Give a key enough jobs for its lists by task, move one to another task, and replace each task's."""
        job_ids = [self._rng.randbytes(16) for _ in range(12)]
        for number, job_id in enumerate(job_ids):
            spec = encode_spec(JobSpec(labels={"task": ("send", "index")[number % 2]}))
            if number == 10:
                self.enter(DATA, c.UpdateJob(job_ids[0], "a", spec_changes={"labels": {"task": "index"}}))
            self.enter(
                DATA, c.CreateWithKey(job_id, "a", "keys", 1, -1, DAY_MS, 0, 0, spec, b"1", job_key="busy", on_conflict=number // 10 * 2)
            )

    def _expire_before_the_key(self) -> None:
        """Delete a job whose retention ends before its idempotency key does, repeat its create, and delete its tombstone."""
        if self._format < 8:
            return  # the API rejects a retention in an earlier format
        create = c.Create(b"E" * 16, "a", "own", 1, -1, 0, 0, 0, encode_spec(JobSpec(retention_ms=0)), b"1", bytes(16))
        self.enter(DATA, create)
        self._run(create.job_id, Outcome.SUCCEEDED)
        finished_ms = self._now_ms
        for kept_ms in (MINUTE_MS, DAY_MS):
            self._now_ms = finished_ms + kept_ms
            self.enter(DATA, c.PurgeExpiredJobs(self._now_ms, ((self._now_ms, create.job_id),), ((create.job_id, 3),)), create)

    def _backfill_deleted_runs(self) -> None:
        """Delete an occurrence's run and a backfilled one, and backfill both, first without `again`."""
        at_ms = self._now_ms + MINUTE_MS
        definition = Definition(b"f" * 16, "a", "invoice", "invoice", every_ms=MINUTE_MS, spec=encode_spec(JobSpec()))
        self.enter(DATA, c.PutSchedule(encode_row(definition), NextOccurrence(at_ms)))
        self._now_ms = at_ms
        backfill = c.BackfillSchedule("a", "invoice", 1, [(at_ms - DAY_MS, at_ms - DAY_MS - MINUTE_MS, ""), (at_ms, at_ms - MINUTE_MS, "")])
        self.enter(DATA, c.ProcessOccurrence("a", "invoice", 1, at_ms, NextOccurrence(at_ms + DAY_MS), [(at_ms, "")]), backfill)
        self.enter(DATA, c.Fire(self._now_ms))
        for job_id in [job.job_id for job in self._jobs(Status.QUEUED) if job.queue == "invoice"]:
            self._run(job_id, Outcome.SUCCEEDED)
        self.enter(DATA, c.PurgeFinishedJobs("a", "invoice", Status.SUCCEEDED, self._now_ms + 1), backfill)
        self.enter(DATA, msgspec.structs.replace(backfill, again=True))

    def _rewind(self) -> None:
        """Work for a while under a clock that is a year ahead, and then rewind both groups."""
        leap_ms = self._now_ms
        definition = Definition(b"w" * 16, "a", "wrong", "wrong", every_ms=MINUTE_MS, anchor_ms=0, spec=encode_spec(JobSpec()))
        self.enter(DATA, c.PutSchedule(encode_row(definition), NextOccurrence(leap_ms + MINUTE_MS)))
        self._now_ms = wrong_ms = leap_ms + 365 * DAY_MS
        at_ms, missed = leap_ms + MINUTE_MS, [(leap_ms + 2 * MINUTE_MS, wrong_ms - 2 * MINUTE_MS, 500_000, 5)]
        runs, following = [(wrong_ms - MINUTE_MS, ""), (wrong_ms, "")], NextOccurrence(wrong_ms + MINUTE_MS)
        self.enter(DATA, c.ProcessOccurrence("a", "wrong", 1, at_ms, following, runs, True, 5, missed, wrong_ms), c.Fire(wrong_ms))
        acknowledged, plain = (job.job_id for job in self._jobs(Status.QUEUED) if job.queue == "wrong")
        token = self._start(acknowledged)
        self.enter(DATA, c.Acknowledge(*token), c.Complete(*token, Outcome.SUCCEEDED, 0))
        self._run(plain, Outcome.SUCCEEDED)
        self.enter(META, c.PauseQueue("a", "wrong", True, author=self._author(), for_ms=MINUTE_MS))
        self.enter(META, c.CreateToken("", b"r" * 32, "rotated", 1, None, 0), c.RotateToken("", b"r" * 32, b"s" * 32, DAY_MS, -1))
        self.enter(META, c.PutSigningKey("default", b"r" * 32), c.PutSigningKey("default", b"s" * 32, DAY_MS))
        for _ in range(100):
            self._now_ms += self._rng.choice((0, 5, 1_000))
            draw = self._rng.choice((self._creates, self._creates_with_keys, self._claim, self._ends, self._change))
            self.enter(DATA, *draw(), c.Fire(self._now_ms, [(job.job_id, job.version) for job in self._held_and_due()]))
        spans = (WrongSpan(wrong_ms, self._now_ms, 365 * DAY_MS),)
        self._now_ms -= 365 * DAY_MS
        for group in (DATA, META):
            self.enter(group, c.BeginRewind(self._now_ms, leap_ms, spans))
        job_ids = [key[2:] for key, _ in self.replica.store.scan(keys.STATE, b"", b"", 100_000)]
        for start in range(0, len(job_ids), 200):
            self.enter(DATA, c.RewindJobs(job_ids[start : start + 200]))
        course = self._course("wrong")
        assert course is not None
        skips = [(keys.skip_key(DATA, definition.schedule_id, missed[0][0], 1), None)]
        self.enter(DATA, c.RewindSchedule("a", "wrong", 1, course.decided_ms, leap_ms, 0, NextOccurrence(at_ms), skips))
        for group in (DATA, META):
            self.enter(group, c.AdvanceRewind(1, OTHER_ROWS), *[c.RewindOtherRows(100)] * 8)
            self.enter(group, c.EndRewind(1))

    def _keep_slightly_early_runs(self) -> None:
        """Finish two runs an hour early and rewind. Discard both, backfill one again, and let the schedule go on."""
        leap_ms, schedule_id = self._now_ms, b"e" * 16
        definition = Definition(schedule_id, "a", "early", "early", every_ms=MINUTE_MS, anchor_ms=0, spec=encode_spec(JobSpec()))
        times_ms = [leap_ms + number * MINUTE_MS for number in range(1, 4)]
        self.enter(DATA, c.PutSchedule(encode_row(definition), NextOccurrence(times_ms[0], before_ms=leap_ms)))
        self._now_ms = wrong_ms = leap_ms + 60 * MINUTE_MS
        runs = [(at_ms, "") for at_ms in times_ms[:2]]
        self.enter(DATA, c.ProcessOccurrence("a", "early", 1, times_ms[0], NextOccurrence(times_ms[2]), runs, True), c.Fire(wrong_ms))
        job_ids = [job.job_id for job in self._jobs(Status.QUEUED) if job.queue == "early"]
        for job_id in job_ids:
            self._run(job_id, Outcome.SUCCEEDED)
        self._now_ms = leap_ms
        self.enter(DATA, c.BeginRewind(leap_ms, leap_ms), c.RewindJobs(job_ids))
        self.enter(DATA, c.EndRewind(self.replica.states[DATA].rewind_count))
        self.enter(DATA, *(c.DiscardJob(job_id, "a", finished=True) for job_id in job_ids))
        self._now_ms = times_ms[2]
        self.enter(DATA, c.BackfillSchedule("a", "early", 1, [(times_ms[0], leap_ms, "")], again=True))

    def _fail_with_children(self) -> None:
        """Let a parent die of its child, and redrive it before and after the child."""
        parent = self._create_in_fan_out(close_within_ms=MINUTE_MS, spec=encode_spec(JobSpec(needs_child_success=True)))
        self._run(child := self._create_in_fan_out(parent), Outcome.FATAL_FAILURE)
        self.enter(DATA, c.CloseParent(parent, "a"), c.Fire(self._now_ms, [(parent, 2)]))
        self.enter(DATA, c.Redrive(parent, "a"), c.Redrive(child, "a"), c.Redrive(parent, "a"))
        self._run(child, Outcome.SUCCEEDED)

    def _follow_queue_and_function(self) -> None:
        """Claim jobs with and without options of their own under a queue's policy, send their function's, and lose the worker."""
        for defaulted in range(4):
            job_id, spec = self._rng.randbytes(16), encode_spec(JobSpec(defaulted=defaulted))
            self.enter(DATA, c.Create(job_id, "a", "q", 1, -1, 0, 0, 0, spec, b"1"), c.Fire(self._now_ms))
            self.enter(DATA, c.Claim([(job_id, 0)], 45_000, "w", retry=(3, -1, 20_000)))
            lease = (job_id, 1, self.replica.states[DATA].fencing)
            defaults = c.SetDefaults(*lease, retry=(1, -1, -1), timeout_ms=10_800_000)
            self.enter(DATA, defaults, defaults, c.ExpireAttempt(*lease, Outcome.LEASE_EXPIRED, 0), defaults)

    def _retry_on_a_curve(self) -> None:
        """Retry with a list, an exact factor and a random one, which come from the job, an update and the queue."""
        if self._format < 8:
            return  # the API rejects these fields in an earlier format
        listed = (-1, -1, -1, -1, -1, -1, 0, 0, 7)
        for retry in (listed, (4, 0, -1, -1, 1_500, 0), (2, 1_001, 5_000, -1, 1_500, 0), (2, -1, -1, -1, 3_000, -1)):
            own, updated, plain = (self._rng.randbytes(16) for _ in range(3))
            spec = encode_spec(JobSpec(defaulted=DEFAULTED_RETRY))
            self.enter(DATA, c.Create(own, "a", "q", 1, -1, 0, 0, 0, encode_spec(with_retry(JobSpec(), retry)), b"1"))
            self.enter(DATA, c.Create(updated, "a", "q", 1, -1, MINUTE_MS, 0, 0, spec, b"1"), c.UpdateJob(updated, "a", retry=retry))
            self.enter(DATA, c.Create(plain, "a", "q", 1, -1, 0, 0, 0, spec, b"1"), c.RunNow(updated, "a"))
            for attempt in (1, 2, 3):
                for job_id in (own, updated, plain):
                    self.enter(DATA, c.Fire(self._now_ms), c.Claim([(job_id, 0)], 45_000, "w", retry=retry))
                    self.enter(DATA, c.ExpireAttempt(job_id, attempt, self.replica.states[DATA].fencing, Outcome.LEASE_EXPIRED, 1 << 31))

    def _repair_flow(self) -> None:
        """Redrive a task while its failure handler waits, and try to purge the tasks of the running flow."""
        spec = encode_spec(JobSpec())
        tasks = [FlowTaskDefinition("ship", "ship", spec), FlowTaskDefinition("refund", "refund", spec, (0,), True, when_failed=True)]
        self.enter(
            DATA, c.CreateFlow(self._rng.randbytes(16), "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec(graph=encode_graph(tasks))), b"1")
        )
        (ship,) = [job.job_id for job in self._jobs(Status.QUEUED) if job.queue == "ship"]
        self._run(ship, Outcome.FATAL_FAILURE)
        self.enter(DATA, c.Redrive(ship, "a", 0, self._author()))
        self.enter(DATA, c.PurgeFinishedJobs("a", "refund", Status.CANCELLED, self._now_ms + 1))
        self._run(ship, Outcome.SUCCEEDED)
        self.enter(DATA, c.PurgeFinishedJobs("a", "refund", Status.CANCELLED, self._now_ms + 1))

    def _create_with_key(self, job_key: str, delay_ms: int = 0, **options: int) -> bytes:
        job_id, spec = self._rng.randbytes(16), encode_spec(JobSpec(start_deadline_ms=60_000))
        self.enter(DATA, c.CreateWithKey(job_id, "a", "keys", 1, -1, delay_ms, 0, 0, spec, b"1", job_key=job_key, **options))
        return job_id

    def _create_in_order(self, **fields: Any) -> bytes:
        spec = encode_spec(JobSpec(start_deadline_ms=MINUTE_MS, window_ms=fields.get("window_ms", 0)))
        command = c.CreateInOrder(self._rng.randbytes(16), "a", "ledger", 1, -1, 0, 0, 0, spec, b"1", job_key="ordered")
        self.enter(DATA, msgspec.structs.replace(command, **fields))
        return command.job_id

    def _keep_keys_in_order(self) -> None:
        """Give one key jobs with every kind of time while the clock goes back, and redrive and replace them."""
        self._run(dead := self._create_in_order(), Outcome.FATAL_FAILURE)
        for back_ms in (0, 200, 2 * MINUTE_MS):
            self._now_ms -= back_ms
            for fields in ({}, {"delay_ms": 100}, {"spread_ms": 30_000}, {"window_ms": 10_000}):
                self._create_in_order(**fields)
            for ago_ms in (-100, 1_000, MINUTE_MS - 1, 2 * MINUTE_MS):
                self._create_in_order(run_at_ms=self._now_ms - ago_ms, is_backdated=True, fingerprint=bytes(16))
            self._create_in_order(run_at_ms=self._now_ms + 50, given_run_at_ms=self._now_ms + 50)
            self.enter(DATA, c.CloseParent(self._create_in_order(close_within_ms=MINUTE_MS), "a"))
            self._now_ms += back_ms
        self.enter(DATA, c.RedriveInOrder(dead, "a", spread_ms=MINUTE_MS))
        for delay_s in range(20):
            self._create_in_order(delay_ms=1_000 * delay_s)
        self.enter(DATA, c.Cancel(self._create_in_order(spread_ms=60 * MINUTE_MS), "a"))
        self._create_in_order()
        for on_conflict in (3, 2):
            self._create_in_order(on_conflict=on_conflict)

    def _debounce(self) -> None:
        """Replace a job until its longest delay has passed, and then one that waits for a retry."""
        for _ in range(5):
            self._now_ms += 8_000
            job_id = self._create_with_key("debounced", 10_000, on_conflict=2, max_delay_ms=25_000)
        self._run(job_id, Outcome.RETRYABLE_FAILURE, 50_000)
        self._create_with_key("debounced", 10_000, on_conflict=2, max_delay_ms=25_000)

    def _pace_a_key(self) -> None:
        """Record a key's start, take it back, record it again, and purge its job too early and then in time."""
        job_id = self._create_with_key("paced")
        claim = c.Claim([(job_id, 0)], 45_000, "w", key_interval_ms=MINUTE_MS)
        self.enter(DATA, c.Fire(self._now_ms), claim)
        self.enter(DATA, c.ReleaseLease(job_id, 1, self.replica.states[DATA].fencing, undelivered=True))
        self.enter(DATA, claim)
        self.enter(DATA, c.Complete(job_id, 1, self.replica.states[DATA].fencing, Outcome.SUCCEEDED, 0))
        for _ in range(2):
            self.enter(DATA, c.PurgeFinishedJobs("a", "keys", Status.SUCCEEDED, self._now_ms + 1))
            self._now_ms += MINUTE_MS

    def _pause_for_a_time(self) -> None:
        for for_ms in (2_000, 1_000, 3_000, 0, 1_000):
            self.enter(META, c.PauseQueue("a", "timed", True, self._author(), for_ms=for_ms), c.EndTimedPause("a", "timed"))
        self.enter(META, c.PauseQueue("a", "timed", False), c.PauseQueue("a", "timed", True, for_ms=1_000))
        self.enter(META, c.PutQueue("a", "timed", encode_row(QueueSettings(rate_per_key_per_s=0.5))))
        self._now_ms += 1_000
        self.enter(META, c.EndTimedPause("a", "timed"))

    def _retry_for_a_period(self) -> None:
        """Fail more often than a job's history keeps, until the period ends, and once more after a redrive."""
        job_id, spec = self._rng.randbytes(16), encode_spec(JobSpec(max_attempts=1_000_000, retry_for_ms=104_000))
        self.enter(DATA, c.Create(job_id, "a", "period", 1, -1, 0, 0, 0, spec, b"1"))
        for _ in range(105):
            self._now_ms += 1_000
            self._run(job_id, Outcome.RETRYABLE_FAILURE)
        self.enter(DATA, c.Redrive(job_id, "a", 0, self._author()))
        self._run(job_id, Outcome.RETRYABLE_FAILURE)

    def _fan_out(self) -> None:
        """Run a parent after its children, cancel one in several steps, and redrive one that has missed its close deadline."""
        spec = encode_spec(JobSpec())

        def create(parent: bytes = b"", close_within_ms: int = 0) -> bytes:
            job_id = self._rng.randbytes(14) + bytes(2)
            self.enter(
                DATA, c.CreateInFanOut(job_id, "a", "fan", 1, -1, 0, 0, 0, spec, b"1", parent=parent, close_within_ms=close_within_ms)
            )
            return job_id

        parent = create(close_within_ms=MINUTE_MS)
        first, second = create(parent), create(parent)
        self._run(first, Outcome.FATAL_FAILURE)
        self.enter(DATA, c.UpdateJob(parent, "a", delay_ms=0, priority=0), c.CloseParent(parent, "a", "ada"), c.RunNow(parent, "a"))
        self.enter(DATA, c.PurgeFinishedJobs("a", "fan", Status.DEAD, self._now_ms + 1), c.DiscardJob(first, "a"))
        self._run(second, Outcome.SUCCEEDED)
        self._run(parent, Outcome.FATAL_FAILURE)
        self.enter(DATA, c.Redrive(first, "a", 0, self._author()), c.Redrive(parent, "a", 0, self._author()))
        self._run(first, Outcome.SUCCEEDED)
        self._run(parent, Outcome.SUCCEEDED)
        self.enter(DATA, c.PurgeFinishedJobs("a", "fan", Status.SUCCEEDED, self._now_ms + 1))

        parent = create(close_within_ms=MINUTE_MS)
        create(create(parent, MINUTE_MS))
        for _ in range(110):
            create(parent)
        self.enter(DATA, c.Cancel(parent, "a", "ada"))
        for _ in range(3):
            self.enter(DATA, c.CancelChildren(b"", 6))

        parent = create(close_within_ms=1_500)
        self._now_ms += 1_500
        self.enter(DATA, c.Fire(self._now_ms, [(parent, 1)]), c.Redrive(parent, "a", 0, self._author()), c.CloseParent(parent, "a"))

    def _change_due_jobs(self) -> None:
        """Change and conditionally cancel due jobs with a key: a new one, one whose claim was undelivered, and one that was released."""
        for undelivered in (None, True, False):
            job_id = keyed_job_id("a", f"due-{undelivered}")
            self.enter(DATA, c.CreateWithKey(job_id, "a", "due", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"1", job_key="k"))
            self.enter(DATA, c.Fire(self._now_ms))
            if undelivered is not None:
                self.enter(DATA, c.ReleaseLease(*self._start(job_id), undelivered))
            self._now_ms += 1_000
            self.enter(DATA, c.UpdateJob(job_id, "a", run_at_ms=1, priority=0, payload=b"2"), c.UpdateJob(job_id, "a", delay_ms=9))
            self.enter(DATA, c.CancelUnstarted(job_id, "a", "ada"), c.Cancel(job_id, "a"))

    def _keep_for_own_retention(self) -> None:
        """Finish jobs with a retention of their own, and purge them too early, without naming them, and in time."""
        if self._format < 8:
            return  # the API rejects these fields in an earlier format
        spec, job_ids = encode_spec(JobSpec(retention_ms=0, dead_retention_ms=DAY_MS)), [bytes([number]) * 16 for number in b"OK"]
        for job_id, outcome in zip(job_ids, (Outcome.SUCCEEDED, Outcome.FATAL_FAILURE), strict=True):
            self.enter(DATA, c.Create(job_id, "a", "own", 1, -1, 0, 0, 0, spec, b"1"))
            self._run(job_id, outcome)
        entries, only = tuple((self._now_ms + MINUTE_MS, job_id) for job_id in job_ids), tuple((job_id, 3) for job_id in job_ids)
        self._now_ms += 2 * MINUTE_MS
        self.enter(DATA, c.PurgeFinishedJobs("a", "own", Status.DEAD, self._now_ms), c.PurgeExpiredJobs(self._now_ms, entries))
        self.enter(DATA, c.PurgeExpiredJobs(self._now_ms, entries, only))

    def _resend_pause(self) -> None:
        """Apply a pause again after another operator's resume."""
        pause = c.PauseQueue("a", "resent", True, self._author())
        self.enter(META, pause, c.PauseQueue("a", "resent", False, self._author()), pause)

    def _delete_queue(self) -> None:
        """Delete a queue whose discarded job has left a tombstone."""
        job_id = b"tombstone".ljust(16, b"\0")
        self.enter(META, c.PutQueue("a", "unused"))
        self.enter(DATA, c.PutIdempotentBulkResponse(job_id, "a", "unused", bytes(16), b"{}"))
        self.enter(DATA, c.PurgeQueueRemnants("a", "unused"))
        self.enter(META, c.DropQueue("a", "unused", self._author()), c.DropQueue("a", "unused", self._author()))

    def _decide_ahead(self) -> None:
        """Decide a schedule's occurrences ahead of their time, and follow each with a command that undoes or keeps the decision."""
        definition = Definition(b"h" * 16, "a", "ahead", "q", every_ms=MINUTE_MS, spec=encode_spec(JobSpec()))
        for kind in range(9):
            at_ms = self._now_ms = self._now_ms + 5 * MINUTE_MS
            first, second, third = (NextOccurrence(at_ms + number * MINUTE_MS, before_ms=at_ms) for number in (1, 2, 3))
            self.enter(DATA, c.PutSchedule(encode_row(definition), first), c.CreateOccurrenceJobEarly("a", "ahead", 1, first.at_ms, second))
            course = self._course("ahead")
            assert course is not None and course.ahead is not None
            commands = (
                c.PauseSchedule("a", "ahead", True),
                c.PutSchedule(encode_row(msgspec.structs.replace(definition, payload=b"1")), first),
                c.ApplyTimeZoneUpdate("a", "ahead", 1, second.at_ms, third),
                c.BackfillSchedule("a", "ahead", 1, [(at_ms, at_ms - MINUTE_MS, "")]),
                c.Cancel(course.ahead.job_id, "a"),
                c.RunNow(course.ahead.job_id, "a"),
                c.UpdateJob(course.ahead.job_id, "a", delay_ms=9),
                c.Cancel(course.next_job, "a", successor=SuccessorOccurrence(1, second.at_ms, third)),
                c.Fire(self._now_ms),
            )
            self.enter(DATA, commands[kind])
            self._now_ms += MINUTE_MS * (kind >= 4)
            self.enter(DATA, c.DropSchedule("a", "ahead"))

    def _succeed_without_result(self) -> None:
        """Store a queue's default retry policy, and report successes with an error that is kept and with one that is not."""
        self.enter(META, c.PutQueue("a", "retried", encode_row(QueueSettings(retry=(3, -1, 5_000)))))
        for error in (b'{"type":"ResultRefused"}', b'"ignored"'):
            job_id = self._rng.randbytes(16)
            self.enter(DATA, c.Create(job_id, "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"1"))
            self.enter(DATA, c.Fire(self._now_ms), c.Claim([(job_id, 0)], 45_000, "w"))
            self.enter(DATA, c.Complete(job_id, 1, self.replica.states[DATA].fencing, Outcome.SUCCEEDED, 0, error))

    def _claim_on_create(self, job_key: str = "") -> None:
        """Claim jobs in the entry that creates them: one that is due, one that is not, one of another queue, and then repeats of all."""
        spec, cases = encode_spec(JobSpec()), (("q", 0), ("q", 1_000), ("r", 0))
        creates = [
            c.Create(keyed_job_id("a", f"new-{job_key}{n}"), "a", queue, 1, -1, delay_ms, 0, 0, spec, b"1", bytes(16))
            for n, (queue, delay_ms) in enumerate(cases)
        ]
        if job_key:
            creates = [c.CreateWithKey(*msgspec.structs.astuple(create), job_key=job_key) for create in creates]
        for _ in range(2):
            self._now_ms += 2_000
            self.enter(DATA, *creates, c.ClaimJobsOnCreate([create.job_id for create in creates], "a", "q", 45_000, "w"))

    def _claim_keyed_jobs_on_create(self) -> None:
        self._claim_on_create(job_key="new")

    def _delete_finished(self) -> None:
        """Delete finished jobs of each status, and purge a job with a short-lived key when it is kept no longer."""
        for status in (Status.SUCCEEDED, Status.CANCELLED, Status.SKIPPED, Status.QUEUED):
            self.enter(DATA, *(c.DiscardJob(job.job_id, job.tenant, finished=True) for job in self._some(8, status)))
        job_id = keyed_job_id("a", "short-lived")
        self.enter(DATA, c.Create(job_id, "a", "s", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"1", bytes(16) + b"r"), c.Cancel(job_id, "a"))
        for _ in range(2):
            self._now_ms += 10 * MINUTE_MS
            self.enter(DATA, c.PurgeFinishedJobs("a", "s", Status.CANCELLED, self._now_ms))
        if self._format > 8:
            self._mark_suspects()
            self._keep_step_blobs()

    def _mark_suspects(self) -> None:
        """End a job's attempts in each way that makes it a suspect. The last one makes it DEAD."""
        job_id = keyed_job_id("a", "suspect")
        self.enter(DATA, c.Create(job_id, "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec(max_attempts=2)), b"1"))
        self.enter(DATA, c.ReleaseLease(*self._start(job_id), is_suspect=True))
        for outcome in (Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT):
            self.enter(DATA, c.ExpireAttempt(*self._start(job_id), outcome, 0))

    def _wait_for_signals(self) -> None:
        """Send signals early, in time, twice and late, and let a wait time out."""
        lease = self._start()
        job_id = lease[0]
        self.enter(DATA, c.SignalJob(job_id, "a", "early", b"1", 100), c.BeginWait(*lease, "early", MINUTE_MS))
        self.enter(DATA, c.BeginWait(*lease, "paid", DAY_MS), c.ReleaseLease(*lease, delay_ms=1))
        self.enter(DATA, *(c.SignalJob(job_id, "a", "paid", value, 100) for value in (b"2" * 100, b"2", b"3")))
        lease = self._start(job_id)
        self.enter(DATA, c.BeginWait(*lease, "nap", 1_000), c.ReleaseLease(*lease, delay_ms=1))
        self._now_ms += 1_000
        self.enter(DATA, c.BeginWait(*(lease := self._start(job_id)), "nap", 1_000), c.SignalJob(job_id, "a", "nap", b"4", 100))
        self.enter(DATA, c.BeginWait(*lease, "late", 1_000), c.ReleaseLease(*lease, delay_ms=1))
        self._now_ms += 1_000
        self.enter(DATA, c.SignalJob(job_id, "a", "late", b"5", 100))
        self._start(job_id)

    def _earn_attempts(self) -> None:
        """Save a step in the second attempt, use up the rest with counted snoozes, and redrive the job."""
        job_id = keyed_job_id("a", "earner")
        self.enter(DATA, c.Create(job_id, "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec(max_attempts=3)), b"1"))
        for number in range(4):
            lease = self._start(job_id)
            self.enter(DATA, c.SaveCheckpoint(*lease, b"1", has_new_step=number == 1))
            self.enter(DATA, c.Complete(*lease, Outcome.RETRYABLE_FAILURE, 0, b'{"type":"Snooze"}', retry_after_ms=0))
        self.enter(DATA, c.Redrive(job_id, "a"))

    def _run_while_running(self) -> None:
        lease = self._start()
        self.enter(DATA, c.RunNow(lease[0], "a", dedup_id=5), c.ReleaseLease(*lease, delay_ms=DAY_MS))

    def _snooze_in_a_period(self) -> None:
        """Snooze a job for longer than its retry period, then release it once and let it fail twice."""
        job_id, spec = keyed_job_id("a", "patient"), encode_spec(JobSpec(max_attempts=1_000_000, retry_for_ms=1_000))
        self.enter(DATA, c.Create(job_id, "a", "q", 1, -1, 0, 0, 0, spec, b"1"))
        self.enter(DATA, c.ReleaseLease(*self._start(job_id), delay_ms=5_000))
        self._now_ms += 5_000
        self.enter(DATA, c.ReleaseLease(*self._start(job_id)))
        for _ in range(2):
            self._run(job_id, Outcome.RETRYABLE_FAILURE, 0)

    def _keep_step_blobs(self) -> None:
        """Store the results of steps as blobs, repeat and replace one, and free them by a new payload and by a discard."""
        job_id, refs = keyed_job_id("a", "steps"), [f"blob_{self._now_ms:012x}{number:020x}" for number in range(1, 5)]
        self.enter(DATA, c.Create(job_id, "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"1"))
        first = self._start(job_id)
        self.enter(DATA, *(c.KeepStepBlob(*first, 1, ref, "a") for ref in ("blob_" + "0" * 32, refs[0], refs[0], refs[1])))
        self.enter(DATA, c.ReleaseLease(*first))
        second = self._start(job_id)
        self.enter(DATA, *(c.KeepStepBlob(*lease, 1, refs[2], "a") for lease in (first, second)))
        self.enter(DATA, c.Complete(*second, Outcome.FATAL_FAILURE, 0), c.Redrive(job_id, "a"), c.UpdateJob(job_id, "a", payload=b"2"))
        third = self._start(job_id)
        self.enter(DATA, c.KeepStepBlob(*third, 2, refs[3], "a"), c.Complete(*third, Outcome.FATAL_FAILURE, 0), c.DiscardJob(job_id, "a"))

    def _snooze_often(self) -> None:
        """Snooze one job until its oldest history rows are dropped."""
        job_id = keyed_job_id("a", "snoozer")
        self.enter(DATA, c.Create(job_id, "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"1"))
        for _ in range(110):
            self._now_ms += 1_000
            self.enter(DATA, c.Fire(self._now_ms), c.Claim([(job_id, 0)], 45_000, "w", is_paced=True))
            self.enter(DATA, c.ReleaseLease(job_id, 1, self.replica.states[DATA].fencing, delay_ms=1_000))

    def _snooze_with_a_reason(self) -> None:
        job_id = keyed_job_id("a", "undecodable")
        self.enter(DATA, c.Create(job_id, "a", "q", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"1"))
        self.enter(DATA, c.ReleaseLease(*self._start(job_id), delay_ms=1_000, error=b'{"type":"undecodable"}'))

    def _limit_flows(self) -> None:
        """Run, fail, clear and cancel flows with an alarm task under a schedule's `max_concurrency`, until their minute is full."""
        rng, spec = self._rng, encode_spec(JobSpec())
        graph = encode_graph([FlowTaskDefinition("a", "q", spec), FlowTaskDefinition("alarm", "q", spec, (0,), True, when_failed=True)])
        definition = Definition(b"l" * 16, "a", "limited", "q", spec=encode_spec(JobSpec(graph=graph)), skip_days=(20_000,))
        self.enter(META, c.PutTenant("c", self._author(), TenantRow(reject_credentials=True)))
        flow_ids = [rng.randbytes(16) for _ in range(12)]
        for limit in (1, 3, 2, -1):
            self.enter(DATA, c.PutSchedule(encode_row(msgspec.structs.replace(definition, max_concurrency=limit)), NextOccurrence()))
            self.enter(DATA, *(c.StartManualRun(flow_id, "a", "limited", minute_max=10) for flow_id in flow_ids))
            for _ in range(8):
                self.enter(DATA, c.Fire(self._now_ms, [(job.job_id, job.version) for job in self._held_and_due()]))
                tasks = [job for job in self._jobs(Status.QUEUED) if job.run and job.run.schedule == "limited"]
                self.enter(DATA, c.Claim([(job.job_id, job.version) for job in tasks], 45_000, "w"))
                self.enter(DATA, *self._ends(), rng.choice((c.Cancel, c.ClearTasks, c.ClearTasks))(rng.choice(flow_ids), "a"))

    def _author(self) -> AuditAuthor:
        return AuditAuthor("ada", "tok_1", "change", "detail", self._now_ms, self._rng.getrandbits(16))

    def _jobs(self, *statuses: Status) -> list[JobState]:
        watermark_ms = self.replica.states[DATA].watermark_ms
        states = [decode_state(row) for _, row in self.replica.store.scan(keys.STATE, b"", b"", 10_000)]
        return [state for state in states if status_of(state, watermark_ms) in statuses]

    def _some(self, count: int, *statuses: Status) -> list[JobState]:
        jobs = self._jobs(*statuses)
        return self._rng.sample(jobs, min(count, len(jobs)))

    def _held_and_due(self) -> list[JobState]:
        return [job for job in self._jobs(Status.SCHEDULED) if job.held and job.fire_at_ms <= self._now_ms][:100]

    def _spec(self, **fields: Any) -> bytes:
        rng = self._rng
        labels = rng.choice(({}, {"team": "a"}))
        return encode_spec(JobSpec(max_attempts=rng.choice((1, 3)), start_deadline_ms=rng.choice((-1, -1, 5_000)), labels=labels, **fields))

    def _flow_spec(self) -> bytes:
        tasks = [
            FlowTaskDefinition("a", "q", self._spec()),
            FlowTaskDefinition("b", "r", self._spec(), (0,)),
            FlowTaskDefinition("c", "q", self._spec(), (1,), True),
        ]
        return encode_spec(JobSpec(graph=encode_graph(tasks)))

    def _creates(self) -> Iterator[Any]:
        rng = self._rng
        for _ in range(rng.randint(1, 3)):
            tenant, key, kind = rng.choice("ab"), rng.randrange(200), rng.randrange(8)
            job_id, fingerprint = (keyed_job_id(tenant, str(key)), bytes(16)) if key < 60 else (rng.randbytes(16), b"")
            start = (job_id, tenant, rng.choice("qr"), rng.randrange(3), -1, rng.choice((0, 0, 0, 90_000)))
            if kind == 0:
                yield c.CreateFlow(*start, 0, 0, self._flow_spec(), b"{}", fingerprint)
            elif kind == 1:
                yield c.Create(*start, 30_000, 5_000, self._spec(window_ms=30_000), b"[1]", fingerprint, minute_max=50)
            elif kind == 2:
                yield c.Create(*start, 0, 0, self._spec(payload_ref=f"blob_{self._now_ms:012x}{rng.randbytes(10).hex()}"), b"", fingerprint)
            else:
                yield c.Create(*start, 0, 0, self._spec(target=b'{"url":"http://h/"}' if kind == 3 else b""), b'"p"', fingerprint)

    def _creates_with_keys(self) -> Iterator[Any]:
        for create in self._creates():
            key, on_conflict = self._rng.choice("kl"), self._rng.choice((0, 0, 0, 1, 2, 3))
            keyed = c.CreateWithKey(*msgspec.structs.astuple(create), job_key=key, on_conflict=on_conflict, actor="ada")
            yield msgspec.structs.replace(keyed, job_id=keyed_job_id(create.tenant, key + create.job_id.hex()))

    def _claim_with_keys(self) -> Iterator[Any]:
        yield c.Claim([(job.job_id, job.version) for job in self._jobs(Status.QUEUED) if job.job_key][:3], 45_000, "w")

    def _claim(self) -> Iterator[Any]:
        yield c.Claim([(job.job_id, job.version) for job in self._some(4, Status.QUEUED)], 45_000, "w")

    def _ends(self) -> Iterator[Any]:
        rng = self._rng
        for job in self._some(4, Status.RUNNING, Status.CANCEL_REQUESTED):
            lease, jitter = (job.job_id, job.attempt, job.fencing), rng.getrandbits(32)
            success = c.Complete(*lease, Outcome.SUCCEEDED, jitter, result=rng.choice((b"", b"7")))
            failure = c.Complete(*lease, rng.choice((Outcome.RETRYABLE_FAILURE, Outcome.FATAL_FAILURE)), jitter, b'"no"')
            expiry = c.ExpireAttempt(*lease, rng.choice((Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT)), jitter)
            yield rng.choice(
                (
                    success,
                    success,
                    success,
                    failure,
                    failure,
                    expiry,
                    c.ExtendLease(*lease, 60_000),
                    c.ReleaseLease(*lease, bool(jitter % 2)),
                )
            )

    def _change(self) -> Iterator[Any]:
        rng, author = self._rng, self._author()
        for job in self._some(1, Status.DEAD):
            name = (job.job_id, job.tenant)
            yield rng.choice(
                (c.Redrive(*name, 0, author), c.Redrive(*name, 9_000, author), c.DiscardJob(*name, author), c.ClearTasks(*name))
            )
        for job in self._some(1, *rng.choice(((Status.SCHEDULED,), (Status.RUNNING, Status.RETRYING, Status.SUCCEEDED)))):
            name, course = (job.job_id, job.tenant), self._course(job.run.schedule if job.run else "")
            successor = course and SuccessorOccurrence(course.version, course.next_at_ms, NextOccurrence(course.next_at_ms + MINUTE_MS))
            update = c.UpdateJob(*name, delay_ms=30_000, priority=0, spec_changes={"max_attempts": 2}, payload=b"2", successor=successor)
            yield rng.choice((update, c.Cancel(*name, "ada", successor), c.RunNow(*name, "ada", successor), c.ClearTasks(*name, ["a"])))

    def _course(self, name: str) -> Course | None:
        row = self.replica.store.get(keys.SCHEDULES, keys.course_key(DATA, "a", name))
        return None if row is None else decode_course(row)

    def _schedule(self) -> Iterator[Any]:
        rng, now_ms, author = self._rng, self._now_ms, self._author()
        overlap = rng.randrange(4)
        name = f"s{overlap}"
        course, kind = self._course(name), rng.randrange(12)
        following = NextOccurrence(max(now_ms, course.next_at_ms if course else 0) + MINUTE_MS, "", "2026a", "digest")
        if course is None or kind == 0:
            spec = self._flow_spec() if rng.random() < 0.4 else self._spec()
            window_ms = rng.choice((0, 300_000))
            definition = Definition(rng.randbytes(16), "a", name, "q", every_ms=MINUTE_MS, overlap=overlap, window_ms=window_ms, spec=spec)
            yield c.PutSchedule(encode_row(definition), following, author=author)
        elif course.next_at_ms == -1 or kind == 1:
            yield c.PauseSchedule(
                "a", name, course.next_at_ms != -1, course.version, following, (now_ms - 9, now_ms - 1, 2), author, "note"
            )
        elif course.next_fire_at_ms <= now_ms and kind > 4:
            at_ms = course.next_at_ms
            runs = rng.choice(([(at_ms, "")], [(at_ms, "")], [(at_ms, ""), (at_ms + 1, "")], []))
            after = NextOccurrence(max(at_ms + MINUTE_MS, now_ms - rng.choice((0, 20_000))))
            yield c.ProcessOccurrence("a", name, course.version, at_ms, after, runs, len(runs) != 1, 3, [], at_ms + 1)
        else:
            past_ms = now_ms - DAY_MS - rng.randrange(DAY_MS)
            yield rng.choice(
                (
                    c.StartManualRun(rng.randbytes(16), "a", name, payload=b"3", fingerprint=bytes(16), actor="ada"),
                    c.StartManualRun(rng.randbytes(16), "a", name, delay_ms=10_000, interval=(1, 2)),
                    c.BackfillSchedule("a", name, course.version, [(past_ms, past_ms - 9, ""), (past_ms + 9, past_ms, "")], author),
                    c.ApplyTimeZoneUpdate("a", name, course.version, course.next_at_ms, following),
                    c.PutIdempotentBulkResponse(rng.randbytes(16), "a", "q", bytes(16), b"{}"),
                )
            )

    def _of_meta(self) -> Iterator[Any]:
        author, digest = self._author(), bytes(32)
        yield c.ChangeMembers(0, [MemberRow(1, "n1", "h:1", "h:2", 1, b"i" * 16)], [GroupPlacementRow(0, (1,))], b"c" * 16, 1, author)
        if self._format > 1:
            yield c.ChangeMembers(1, [MemberRow(2, "s1", "s:1", "s:2", zone="b", machine="m", standby=True)], author=author, era=1)
        if self._format > 2:
            yield c.ChangeMembers(2, replication_factor=5)
        yield c.PutTenant("b", author, TenantRow(weight=2, max_pending=9))
        yield c.PutQueue("b", "q", encode_row(QueueSettings(max_concurrency=3, rate_per_s=0.5, private=True)), author)
        yield c.PutQueue("b", "r")
        yield c.PauseQueue("b", "q", True, author, "note")
        yield c.CreateToken("b", digest, "t", 5, ("q*",), self._now_ms + DAY_MS, author)
        yield c.NoteTokensUsed([("b", digest)], self._now_ms)
        yield c.RotateToken("b", digest, b"n" * 32, 1_000, -1, author)
        yield c.RevokeToken("b", digest, author)
        yield c.PutSigningKey("b", b"k" * 32)
        yield c.PutSigningKey("b", b"l" * 32, 1_000, author)
        yield c.SetFeedId(b"feed-one")
        if self._format >= 4:
            yield c.SwitchBackupTimeline(b"feed-one", b"line-two")
            yield c.SwitchBackupTimeline(b"feed-one", b"too-late")
        if self._format >= 8:
            yield c.SetDataId(b"data-one")
            yield c.SetDataId(b"data-two")
        yield c.PutSink("b", "s", SinkRow(b'{"url":"http://h/"}', EventFilter(("dead",)), 100, [(1, 2)]), author)
        yield c.DropSink("b", "s", author)
        yield c.RecordAudit(author, "b", "thing")
        if self._format > 1:
            yield c.RecordForcedPromotion(2, self._now_ms, (2,), [GroupPlacementRow(0, (2,), (), 2)], True, author)
        yield c.ResumeDispatchAfterRestore(author)

    def _of_upkeep(self) -> Iterator[Any]:
        trouble = QueueTroubleRow("q", "late", "error", 3, self._now_ms, "detail")
        yield c.ReportTrouble("a", trouble)
        yield c.ReportTrouble("a", msgspec.structs.replace(trouble, until_ms=self._now_ms))
        yield c.NoteSinkProgress("a", "s", SinkCursorRow((self._now_ms, 1)))
        definition = Definition(b"d" * 16, "a", "dropped", "q", cron="@daily", spec=self._spec())
        yield c.PutSchedule(encode_row(definition), NextOccurrence(self._now_ms + DAY_MS), create=True)
        yield c.DropSchedule("a", "dropped", self._author())
        middle_ms = (1_800_000_000_000 + self._now_ms) // 2
        for before_ms in (middle_ms, self._now_ms):
            yield c.TrimFeed(["a"], before_ms)
            for status in (Status.SUCCEEDED, Status.DEAD, Status.CANCELLED, Status.SKIPPED, Status.DISCARDED):
                yield c.PurgeFinishedJobs("a", "q", status, before_ms, 50)
            self._now_ms += 2 * DAY_MS


def read_golden(format_version: int) -> list[Line]:
    return msgspec.msgpack.decode(lzma.decompress((FOLDER / str(format_version) / "golden.msgpack.xz").read_bytes()), type=list[Line])


def main() -> None:
    if sys.argv[1:]:
        format_version = int(sys.argv[1])
    else:
        from wheelsched.model.formats import NEWEST_FORMAT as format_version
    target = FOLDER / str(format_version) / "golden.msgpack.xz"
    if target.exists() and target.with_name("single.tar.xz").exists():
        sys.exit(f"Format {format_version} is released, so its log cannot change. Open a new one; see docs/contributing/formats.md.")
    writer = Writer(format_version)
    writer.write()
    unused = {kind.__name__ for kind in c.AnyCommand.__args__ if kind not in writer.effective}
    assert not unused, f"add commands that take effect to the golden log: {sorted(unused)}"
    target.parent.mkdir(exist_ok=True)
    target.write_bytes(lzma.compress(msgspec.msgpack.encode(writer.lines)))
    print(f"Recorded {len(writer.lines):,} entries in {target}.")


if __name__ == "__main__":
    main()
