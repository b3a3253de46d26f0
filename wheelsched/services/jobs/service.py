"""Reads, lists and changes jobs. A single job is read at its group's leader; a listing merges pages from all leaders."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.paging import PageByteBudget, merged
from wheelsched.cluster.routing.router import NO_LEADER, LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.celery_jobs import retry_reason
from wheelsched.core.clock import Clock
from wheelsched.core.errors import NotFound, NotLeader, Unavailable
from wheelsched.core.ids import format_job_id, group_of, key_digest
from wheelsched.core.invariants import invariant
from wheelsched.core.limits import PAYLOAD_PREVIEW_BYTES
from wheelsched.engine.schedules import OUTDATED
from wheelsched.model import keys
from wheelsched.model.commands import Cancel, ChangeSelected, Fire, Reply, RunNow, UpdateJob
from wheelsched.model.fan_out import child_key, decode_child_id, decode_parent_row, link_of, parent_key
from wheelsched.model.flows import STARTED, FlowTaskProgressRecord, decode_graph, flow_key, flow_row
from wheelsched.model.job_logs import AttemptLogRow, attempt_log_key, chunk_key, decode_attempt_log
from wheelsched.model.rows import (
    AttemptRow,
    FinishedJobRow,
    JobSpec,
    JobState,
    decode_attempt,
    decode_done,
    decode_spec,
    decode_state,
    done_key_of,
    job_key_of,
    place_of,
    split_job,
    status_of,
)
from wheelsched.model.schedules import ChildCounts, SuccessorOccurrence
from wheelsched.model.states import FINAL, LEASED, Status
from wheelsched.runtime.pacer import pace, paced
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.services.jobs.failure_causes import FailureCause
from wheelsched.services.jobs.job_listing import NO_MATCH, JobScanner, SortKeyRange
from wheelsched.services.jobs.job_matching import has_wanted_labels, has_wanted_origin, has_wanted_text, is_upcoming_run
from wheelsched.services.jobs.privacy import ContentPrivacy, has_task_outside
from wheelsched.services.result_types import JobFilter, JobPage, JobRecord
from wheelsched.store import Store
from wheelsched.store.first_live_key_cache import FirstLiveKeyCache

# The most jobs scanned for one page. Labels have no index and are filtered during the scan, so a page may come back short.
# A tenant's concurrent listings share this number. They take turns, so otherwise enough of them would all time out together.
SCANNED_MAX: Final = 5_000
# A job's history shows its newest transitions and errors up to these bounds, so that the response fits a message between nodes.
TRANSITIONS_MAX: Final = 10_000
HISTORY_ERROR_BYTES_MAX: Final = 2 * 1024 * 1024
# How often a command is recomputed if its schedule changes concurrently. Each retry means that another change succeeded.
TRIES_MAX: Final = 50
_JOBS_AT_ONCE: Final = 50

LIST_JOBS: Rpc[JobPage] = Rpc("list_jobs", tuple[JobFilter, list[int], bytes | None, int], JobPage, is_safe=True)
HOLDS_KEY: Rpc[bool] = Rpc("holds_idempotency_key", tuple[bytes], bool, is_safe=True)


class JobService:
    """Builds `JobRecord`s from stored rows, and cancels, updates or runs single jobs."""

    def __init__(
        self, store: Store, heads: FirstLiveKeyCache, replicas: MultiRaft, dispatcher: Dispatcher, leaders: LeaderRouter, clock: Clock
    ) -> None:
        self._store = store
        self._replicas = replicas
        self._dispatcher = dispatcher
        self._leaders = leaders
        self._clock = clock
        self._group_count = leaders.group_count
        self.privacy = ContentPrivacy(dispatcher.queues, self.flow_spec_here)
        self.listing = JobScanner(store, heads, dispatcher, self.privacy, replicas.watermark_ms, leaders.group_count)
        self._listing_counts = Counter[str]()  # by tenant
        leaders.serve(LIST_JOBS, self.page_here)
        leaders.serve(HOLDS_KEY, self._holds_key_here)

    # Reading one job.

    async def read(self, tenant: str, job_id: bytes) -> JobRecord | None:
        """Return a job as of the latest acknowledged write (a linearizable read).

        Return None if the job does not exist, was discarded or belongs to another tenant. Raise `NotLeader` if this node does not lead the
        job's group.
        """
        await self._replicas.read_barrier(group_of(job_id, self._group_count))
        return self.read_here(tenant, job_id)

    def read_here(self, tenant: str, job_id: bytes) -> JobRecord | None:
        """Return a job from this node's rows, or None if the tenant has no such job.

        Unlike `read`, this does not confirm with a majority that this node still leads the job's group. The caller must already know that.
        """
        state = self.state_here(tenant, job_id)
        record = None if state is None else self.record_of(state)
        return replace(record, tasks=self._tasks(record)) if record is not None and record.spec.graph else record

    def state_here(self, tenant: str, job_id: bytes) -> JobState | None:
        """Return a job's state from this node's rows, or None if the tenant has no such job. On a follower it may be stale."""
        row = self._store.get(keys.STATE, keys.state_key(group_of(job_id, self._group_count), job_id))
        state = None if row is None else decode_state(row)
        return None if state is None or state.tenant != tenant or state.status == Status.DISCARDED else state

    async def is_key_used(self, job_id: bytes) -> bool:
        """Return whether the idempotency key from which `job_id` was derived is in use, so that a create with it makes no new job.

        Raise `Unavailable`, without retrying, if the group has no leader or its leader runs a release that cannot tell.
        """
        leader = self._leaders.leader_of(group_of(job_id, self._group_count))
        if leader is None:
            raise NotLeader(NO_LEADER)
        return await self._leaders.ask_node(leader, HOLDS_KEY, job_id)

    async def _holds_key_here(self, job_id: bytes) -> bool:
        group = group_of(job_id, self._group_count)
        await self._replicas.read_barrier(group)
        row = self._store.get(keys.STATE, keys.state_key(group, job_id))
        state = None if row is None else decode_state(row)
        return state is not None and (state.status != Status.DISCARDED or state.keep_until_ms > self._dispatcher.trusted_time.expiry_ms())

    def format_here(self, state: JobState) -> int:
        return self._replicas.group_state(group_of(state.job_id, self._group_count)).format

    def status_here(self, state: JobState) -> Status:
        return status_of(state, self._replicas.watermark_ms(group_of(state.job_id, self._group_count)))

    def _tasks(self, flow: JobRecord) -> tuple[FlowTaskProgressRecord, ...]:
        group = group_of(flow.state.job_id, self._group_count)
        stored = self._store.get(keys.SCHEDULES, flow_key(group, flow.state.job_id))
        tasks = flow_row(flow.state, decode_graph(flow.spec.graph), stored).tasks
        return tuple(self._started_task(group, task.job_id) if task.status == STARTED else task for task in tasks)

    def tasks_here(self, flow: JobState) -> list[JobState]:
        """Return the jobs that a flow's tasks have so far, from this node's rows."""
        record = self.read_here(flow.tenant, flow.job_id)
        jobs = (self.state_here(flow.tenant, task.job_id) for task in (() if record is None else record.tasks) if task.job_id)
        return [job for job in jobs if job is not None]

    def children_here(self, parent: JobState) -> Iterator[JobState]:
        """Yield a parent's own children in order of creation, from this node's rows. The caller may await between them."""
        group = group_of(parent.job_id, self._group_count)
        start, end = child_key(group, parent.job_id, parent.serial), child_key(group, parent.job_id, 2**64 - 1)
        while link_of(parent).stage and (entries := self._store.scan(keys.SCHEDULES, start, end, _JOBS_AT_ONCE)):
            yield from filter(None, (self.state_here(parent.tenant, decode_child_id(entry)) for _, entry in entries))
            start = entries[-1][0] + b"\0"

    def _started_task(self, group: int, job_id: bytes) -> FlowTaskProgressRecord:
        row = self._store.get(keys.STATE, keys.state_key(group, job_id))
        if row is None:
            return FlowTaskProgressRecord(Status.CANCELLED, job_id)  # the task was deleted with its tenant, and the flow will be next
        job = decode_state(row)
        return FlowTaskProgressRecord(status_of(job, self._replicas.watermark_ms(group)), job_id, job.first_started_at_ms)

    async def attempts(self, tenant: str, job_id: bytes) -> tuple[JobRecord, list[tuple[int, AttemptRow]]] | None:
        """Return a job and its recorded transitions, oldest first, as (resulting version, row). Return None if there is no such job."""
        record = await self.read(tenant, job_id)
        if record is None:
            return None
        lease = self._dispatcher.find_lease(job_id)
        if lease is not None and record.state.status in LEASED:
            # Heartbeats extend a lease in memory only, so the stored expiry is out of date.
            expires_at_ms = self._clock.wall_ms() + lease.deadline_ms - self._clock.mono_ms()
            record = replace(record, state=replace(record.state, lease_expires_at_ms=expires_at_ms))
        return record, _without_old_errors(self.transitions(job_id))

    def transitions(self, job_id: bytes) -> list[tuple[int, AttemptRow]]:
        prefix = keys.state_key(group_of(job_id, self._group_count), job_id)
        rows = reversed(self._store.scan_back(keys.ATTEMPTS, prefix, keys.prefix_end(prefix), TRANSITIONS_MAX))
        return [(keys.attempt_version(key), decode_attempt(row)) for key, row in rows]

    def logs_here(self, record: JobRecord) -> list[AttemptLogRow]:
        """Return the stored logs of a job's attempts, oldest first. Call this straight after reading `record`, without awaiting."""
        job, group = record.state, group_of(record.state.job_id, self._group_count)
        log_keys = [attempt_log_key(group, job.job_id, fencing) for fencing in record.spec.attempt_data.logs]
        return [self._whole_log(key, job) for key in log_keys]

    def _whole_log(self, key: bytes, job: JobState) -> AttemptLogRow:
        log = decode_attempt_log(self._row(keys.META, key, job))
        chunks = [decode_attempt_log(self._row(keys.META, chunk_key(key, chunk), job)) for chunk in log.chunks]
        return replace(log, lines=[line for part in (*chunks, log) for line in part.lines], chunks=())

    def record_of(self, state: JobState, job_row: bytes = b"") -> JobRecord | None:
        """Load the rest of a job (spec, payload, error, result) for its state row. Return None if the job was discarded."""
        group = group_of(state.job_id, self._group_count)
        if state.status in FINAL:
            row = self._row(keys.DONE, done_key_of(group, state), state)
            return self._finished_record(decode_done(row))
        if state.status == Status.DISCARDED:
            return None
        spec, payload = split_job(job_row or self._row(keys.JOBS, job_key_of(group, state), state))
        lease = self._dispatcher.leases.get(state.job_id)
        progress = lease.progress if lease is not None and state.status in LEASED else b""
        status = status_of(state, self._replicas.watermark_ms(group))
        return JobRecord(
            state, status, decode_spec(spec), payload, self._last_error(group, state), b"", progress, children=self._children(state)
        )

    def flow_spec_here(self, task: JobState) -> JobSpec | None:
        """Return the spec of the flow that `task` belongs to, from this node's rows.

        Return None if this node has no replica of the group, its replica lags behind, or the flow has been purged.
        """
        assert task.run is not None
        group = group_of(task.run.flow_run, self._group_count)
        task_row, flow_state = self._store.multiget(
            keys.STATE, [keys.state_key(group, job_id) for job_id in (task.job_id, task.run.flow_run)]
        )
        if task_row is None or flow_state is None:
            return None
        flow = decode_state(flow_state)
        if flow.created_at_ms > task.created_at_ms:
            return None  # a later job that was created with the same idempotency key
        if flow.status in FINAL:
            row = self._store.get(keys.DONE, done_key_of(group, flow))
            return None if row is None else self._finished_record(decode_done(row)).spec
        row = self._store.get(keys.JOBS, job_key_of(group, flow))
        return None if row is None else decode_spec(split_job(row)[0])

    def _row(self, family: str, key: bytes, state: JobState) -> bytes:
        row = self._store.get(family, key)
        if row is None:
            invariant(False, "never_lost", job_id=format_job_id(state.job_id), family=family)
        assert row is not None
        return row

    def _finished_record(self, done: FinishedJobRow) -> JobRecord:
        state = done.state
        spec, payload = split_job(done.job)
        error = done.error
        if not error and state.status in (Status.DEAD, Status.CANCELLED):
            # The last attempt reported no error, or none was running, so fall back to the most recent earlier failure.
            error = self._last_error(group_of(state.job_id, self._group_count), state)
        return JobRecord(state, Status(state.status), decode_spec(spec), payload, error, done.result, children=self._children(state))

    def _children(self, state: JobState) -> ChildCounts | None:
        """Return the current counts of a parent's children, or None for any other job."""
        if state.run is None or not link_of(state).stage:
            return None
        row = self._store.get(keys.SCHEDULES, parent_key(group_of(state.job_id, self._group_count), state.job_id))
        return None if row is None else decode_parent_row(row).counts  # a listing may hold the row of a parent that was just purged

    def last_transition_error(self, state: JobState) -> bytes:
        """Return the error in the newest row of a job's history, such as the reason for a snooze, or empty bytes."""
        prefix = keys.state_key(group_of(state.job_id, self._group_count), state.job_id)
        rows = self._store.scan_back(keys.ATTEMPTS, prefix, keys.prefix_end(prefix), 1)
        return decode_attempt(rows[0][1]).error if rows else b""

    def last_status_change_ms(self, state: JobState) -> int:
        """Return the time of the latest change of status among the newest rows of a job's history, or 0 if they have none."""
        prefix = keys.state_key(group_of(state.job_id, self._group_count), state.job_id)
        rows = (decode_attempt(row) for _, row in self._store.scan_back(keys.ATTEMPTS, prefix, keys.prefix_end(prefix), 8))
        return next((row.at_ms for row in rows if row.before != row.after), 0)

    def _last_error(self, group: int, state: JobState) -> bytes:
        """Return the error of the job's most recent failed attempt, or empty bytes if there is none."""
        if state.attempt == 0 or (state.attempt == 1 and state.status in LEASED):
            return b""
        prefix = keys.state_key(group, state.job_id)
        # The failure is usually among the newest rows, but up to 100 snoozes may have followed it.
        for count in (8, 128):
            rows = self._store.scan_back(keys.ATTEMPTS, prefix, keys.prefix_end(prefix), count)
            for _, row in rows:
                if error := decode_attempt(row).error:
                    return error
            if len(rows) < count:
                break
        return b""

    # Changing one job.

    async def change(self, command: Cancel | RunNow | UpdateJob | ChangeSelected) -> Reply:
        """Cancel, update or immediately run a job, and return the state machine's reply. This node must lead the job's group.

        A schedule's next occurrence is stored as a job. If a command removes that job, the schedule needs the time of the following
        occurrence, which the state machine cannot compute. It rejects the command as `OUTDATED`, and this method then computes the time,
        adds it to the command and proposes the command again.
        """
        group = group_of(command.job_id, self._group_count)
        reply = await self._leaders.propose_led(group, command)
        for _ in range(TRIES_MAX):
            if reply.refusal != OUTDATED:
                return reply
            successor = self._successor(group, reply.state)
            if isinstance(command, ChangeSelected):
                command = replace(command, change=replace(command.change, successor=successor))
            else:
                command = replace(command, successor=successor)
            reply = await self._leaders.propose_led(group, command)
        raise schedule_busy()

    async def read_after_pending(self, tenant: str, job_id: bytes) -> JobRecord | None:
        """Return a job once every command that is already queued for its group has been applied. This node must lead that group."""
        await self._leaders.propose_led(group_of(job_id, self._group_count), Fire(0))  # this command changes nothing
        return self.read_here(tenant, job_id)

    def as_left_by(self, reply: Reply, record: JobRecord | None) -> JobRecord:
        """Return a job as the command with this reply left it. `record` was read afterwards, and may show later changes.

        A change to a schedule may even have deleted its next occurrence, or replaced it with one that has the same id and other tasks.
        Raise `NotFound` if the job is gone and the reply does not have its content.
        """
        state = reply.state
        assert state is not None
        if record is not None and state.version == record.state.version:
            return record
        if reply.content is not None:
            spec, payload = decode_spec(reply.content[0]), reply.content[1]
        elif record is not None:
            spec, payload = record.spec, record.payload
        else:
            raise NotFound(f"job {format_job_id(state.job_id)} not found")
        if record is None or record.spec.graph != spec.graph:
            tasks = flow_row(state, decode_graph(spec.graph), None).tasks if spec.graph else ()
            return JobRecord(state, self.status_here(state), spec, payload, b"", tasks=tuple(tasks))
        errors = [row.error for version, row in self.transitions(state.job_id) if row.error and version <= state.version]
        return JobRecord(
            state, self.status_here(state), spec, payload, errors[-1] if errors else b"", tasks=record.tasks, children=record.children
        )

    def _successor(self, group: int, state: JobState | None) -> SuccessorOccurrence | None:
        """Compute a schedule's occurrence after next. A command that may remove the next occurrence needs it as a replacement.

        `state` is a job that the schedule created. Return None if the job has no schedule, or the schedule has no next occurrence.
        """
        if state is None or state.run is None:
            return None
        timetable = self._dispatcher.timetable
        found = timetable.read(group, state.tenant, state.run.schedule)
        if found is None or found[1].next_at_ms == -1:
            return None
        definition, course = found
        return SuccessorOccurrence(definition.version, course.next_at_ms, timetable.successor(definition, course))

    # Listing across all groups.

    async def page(self, wanted: JobFilter, *, cursor: bytes | None, limit: int) -> JobPage:
        """Return the next page of matching jobs after `cursor`, merged from the leaders of all groups."""
        if wanted.job_key:
            group = group_of(key_digest(wanted.tenant, wanted.queue, wanted.job_key), self._group_count)
            return await self._leaders.ask(group, LIST_JOBS, wanted, [group], cursor, limit)
        pages = await self._leaders.ask_all(LIST_JOBS, lambda groups: (wanted, groups, cursor, limit))
        parts = [(page.jobs, page.cursor) for page in pages]
        return JobPage(*merged(parts, lambda record: place_of(record.state), limit, descending=wanted.descending))

    # Listing the groups that this node leads. These methods also raise `NotLeader` in mid-scan, because a snapshot may be replacing the
    # rows of a group that was lost.

    async def page_here(
        self, wanted: JobFilter, groups: Sequence[int], cursor: bytes | None, limit: int, *, will_change: bool = False
    ) -> JobPage:
        """Return the next `limit` matching jobs after `cursor`, or fewer if they would not fit in one response.

        With `will_change`, the unfinished ones stay in the job cache, so that their commands need not read them again.
        """
        self._leaders.require(*groups)
        self._listing_counts[wanted.tenant] += 1
        try:
            return await self._scan_page(wanted, groups, cursor, limit, will_change)
        finally:
            self._listing_counts -= Counter([wanted.tenant])

    async def _scan_page(self, wanted: JobFilter, groups: Sequence[int], cursor: bytes | None, limit: int, will_change: bool) -> JobPage:
        jobs: list[JobRecord] = []
        budget = PageByteBudget()
        # First fetch slightly more than `limit`, to learn whether this is the last page. If too few of those match, fetch as many
        # as their share of matches suggests, and then all that one page may scan.
        count, is_last = limit + limit // 8 + 1, False
        if wanted.payload and not wanted.job_key:
            # Few jobs have a given text, so a small first round would only read the same rows twice.
            count, is_last = max(count, SCANNED_MAX // self._listing_counts[wanted.tenant]), True
        elif wanted.labels:
            # Many candidates lack the label. A few hundred of them cost less than a second round, which seeks in every range again.
            count = max(count, min(4 * count, SCANNED_MAX // 20))
        for is_first in (True, False, False):
            misses: set[bytes] = set()
            sort_keys = await self.listing.first(wanted, groups, cursor, count, misses)
            self._leaders.require(*groups)
            for index, place in enumerate(sort_keys):
                # A key's first jobs are read in the same step as its index. Otherwise a job that is replaced in between would be missing,
                # and so would its replacement.
                if index % _JOBS_AT_ONCE == 0 and (index or not wanted.job_key):
                    await pace(wanted.tenant)
                    await self.listing.read_jobs_ahead([key for key in sort_keys[index : index + _JOBS_AT_ONCE] if key not in misses])
                if len(jobs) == limit:
                    return JobPage(jobs, cursor)
                if place not in misses and (record := self.matching(wanted, place, None, will_change=will_change)) is not None:
                    if not budget.takes(record):
                        return JobPage(jobs, cursor)
                    jobs.append(record)
                cursor = place
            if len(sort_keys) < count:
                return JobPage(jobs, None)
            if is_last:
                break
            most = max(count, SCANNED_MAX // self._listing_counts[wanted.tenant])
            likely = count * (limit - len(jobs)) // len(jobs) if is_first and jobs else most
            count = min(likely + likely // 2 + _JOBS_AT_ONCE, most)
            is_last = count == most
        return JobPage(jobs, cursor)

    async def each(self, wanted: JobFilter, groups: Sequence[int], span: SortKeyRange) -> AsyncIterator[JobRecord | None]:
        """Yield every job in `span` that matches the filter, in no particular order.

        None is yielded for each job that was examined but did not match, so that the caller can limit the work done.
        """
        async for rows in self.listing.walk(wanted, groups, span):
            await self.listing.read_jobs_ahead([place for place, row in rows if row is None])
            async for place, row in paced(rows, wanted.tenant):
                yield None if row == NO_MATCH else self.matching(wanted, place, row)
        self._leaders.require(*groups)

    def matching(self, wanted: JobFilter, place: bytes, done_row: bytes | None, *, will_change: bool = False) -> JobRecord | None:
        """Load the job with the sort key `place` (its due time and id), and return it if it matches the filter, or else None.

        The filter's queue, time range and job key are left for the caller to check. If the job is finished and the caller has already read
        its row, pass that as `done_row`. `will_change` is as for `page_here`.
        """
        record, job_row = self._at(wanted, place) if done_row is None else (self._finished_record(decode_done(done_row)), b"")
        if record is None or not has_wanted_origin(wanted, record.state):
            return None
        if wanted.labels and not has_wanted_labels(wanted, record, self.privacy):
            return None
        if not wanted.upcoming_runs and is_upcoming_run(record):
            return None
        if not self.has_wanted_content(wanted, record):
            return None
        if will_change and job_row:
            self._replicas.job_cache.add(record.state, job_row)
            self._replicas.job_cache.trim()
        if not wanted.is_basic:
            return record
        result = b"" if retry_reason(record.result) is None else record.result
        return replace(record, payload=record.payload[: PAYLOAD_PREVIEW_BYTES + 1], result=result, progress=b"")

    def has_wanted_content(self, wanted: JobFilter, record: JobRecord) -> bool:
        """Return whether a job matches the filter's `payload`, `error` and `error_group`."""
        if (wanted.payload or wanted.error) and not has_wanted_text(wanted, record, self.privacy):
            return False
        return not wanted.error_group or self._is_in_group(wanted, record)

    def _is_in_group(self, wanted: JobFilter, record: JobRecord) -> bool:
        """Return whether a job is in the filter's group of dead letters."""
        state, group_id = record.state, wanted.error_group
        if has_task_outside(wanted.token_queues, record.spec):
            return self.cause_of(record, is_hidden=True).is_in(group_id)
        if self.privacy.is_private(state.tenant, state.queue, record.spec):
            if self.cause_of(record, is_hidden=True).is_in(group_id):
                return True
            if wanted.hides_private:
                return False
        return self.cause_of(record, is_hidden=False).is_in(group_id)

    def cause_of(self, record: JobRecord, *, is_hidden: bool) -> FailureCause:
        """Return what a dead job is grouped by. A summary leaves out a flow whose dead step it lists, so such flows are kept apart."""
        cause = FailureCause.of(record, is_hidden=is_hidden)
        if record.spec.graph and self.has_dead_step(record, ""):
            where = "the same" if self.has_dead_step(record, record.state.queue) else "another"
            return cause._replace(source=f"{cause.source or 'flow'} with a dead task in {where} queue")
        return cause

    def has_dead_step(self, flow: JobRecord, queue: str) -> bool:
        """Return whether one of a flow's steps is a dead letter in `queue`, or in any queue if that is empty."""
        steps = (self.state_here(flow.state.tenant, step.job_id) for step in self._tasks(flow) if step.status == Status.DEAD)
        return any(step is not None and step.status == Status.DEAD and queue in ("", step.queue) for step in steps)

    def _at(self, wanted: JobFilter, place: bytes) -> tuple[JobRecord | None, bytes]:
        """Return the job with this sort key, or None if its state does not match the filter. Also return its row if it is unfinished.

        A job that finished after its key was scanned is returned in its finished state.
        """
        job_id = keys.parse_place(place)[2]
        self._leaders.require(group := group_of(job_id, self._group_count))
        state = self.state_here(wanted.tenant, job_id)
        if state is None or place_of(state) != place or (wanted.statuses and self.status_here(state) not in wanted.statuses):
            return None, b""
        if ((wanted.job_key or wanted.job_keys) and state.status in FINAL) or not has_wanted_origin(wanted, state):
            return None, b""
        job_row = b"" if state.status in FINAL else self._row(keys.JOBS, job_key_of(group, state), state)
        return self.record_of(state, job_row), job_row


def schedule_busy() -> Unavailable:
    """Return the error to raise if a schedule keeps changing concurrently, so that all `TRIES_MAX` tries of a command were rejected."""
    return Unavailable("the schedule is being changed concurrently; retry shortly", retry_after_s=1)


def _without_old_errors(rows: list[tuple[int, AttemptRow]]) -> list[tuple[int, AttemptRow]]:
    """Limit the size of a job's history: keep the newest errors, up to `HISTORY_ERROR_BYTES_MAX` bytes, and set older ones to JSON null."""
    error_bytes = 0
    for place in reversed(range(len(rows))):
        version, row = rows[place]
        error_bytes += len(row.error)
        if row.error and error_bytes > HISTORY_ERROR_BYTES_MAX:
            rows[place] = version, replace(row, error=b"null")
    return rows
