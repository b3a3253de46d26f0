"""What changes state: commands, as they stand in the log, and the reply apply gives to each.

A command carries every choice made by the leader (time is the entry's stamp; jitter is drawn and sent along), so that apply is a
function of (state, entry). Tags and field order belong to the format: a new command or field needs a new one (`formats.py`).
"""

from __future__ import annotations

import msgspec

from wheelsched.model.audit import NOBODY, Author
from wheelsched.model.cluster import GroupRow, MemberRow
from wheelsched.model.events import SinkProgress, SinkRow, TroubleRow
from wheelsched.model.rows import JobState
from wheelsched.model.schedules import NextRun, Successor
from wheelsched.model.tenants import TenantRow


class Command(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Base of all; each has a tag of its own in the log."""


class Create(Command, frozen=True, tag="c"):
    """Insert a job. `run_at_ms` -1: `delay_ms` after the stamp. `fingerprint` not empty: the id came from an Idempotency-Key."""

    job_id: bytes
    tenant: str
    queue: str
    priority: int
    run_at_ms: int
    delay_ms: int
    window_ms: int  # 0: precise
    spread_ms: int  # a batch spread over a window; 0: not
    spec: bytes  # JobSpec, with the same window_ms
    payload: bytes  # empty: the spec names a blob
    fingerprint: bytes = b""
    order: int = 0  # among all that the node which took the request has made jobs of; 0: the entry's time says enough
    minute_max: int = 0  # the group's part of its tenant's `max_due_per_minute`; 0: no limit


class CreateFlow(Create, frozen=True, tag="flow"):
    """A create whose spec has a graph; a kind of its own, so that compiled streaks leave it alone."""

    width: int = 1  # how many tasks start with it


class CreateWithKey(CreateFlow, frozen=True, tag="key"):
    """Create a job or a flow that has a key (from format 2 on). The id is in the key's partition."""

    job_key: str = ""
    on_conflict: int = 0  # job_keys.OnConflict
    actor: str = ""


class Clear(Command, frozen=True, tag="clear"):
    """Run tasks of a flow again. `tasks` None: all that ended otherwise than SUCCEEDED."""

    job_id: bytes
    tenant: str
    tasks: list[str] | None = None
    following: bool = True
    author: Author = NOBODY
    dedup_id: int = 0  # as of `Update`


class Update(Command, frozen=True, tag="u"):
    """PATCH: `run_at_ms` -1 and `delay_ms` -1 leave the time; `priority` -1 leaves it; spec and payload None leave them."""

    job_id: bytes
    tenant: str
    run_at_ms: int = -1
    delay_ms: int = -1
    priority: int = -1
    window_ms: int = -1  # -1: timing as it is
    # Replacements of single fields of the spec, by name: max_attempts, initial_backoff_ms, max_backoff_ms, timeout_ms, labels.
    spec_changes: dict[str, int | dict[str, str]] = {}
    payload: bytes | None = None
    if_version: int = 0  # 0: any
    actor: str = ""
    successor: Successor | None = None  # of a schedule's next occurrence whose time this changes
    dedup_id: int = 0  # drawn for it, and kept by the job: sent once more, for its answer was lost, it is answered and not refused
    payload_ref: str = ""  # with an empty `payload`
    minute_max: int = 0  # as of `Create`


class Cancel(Command, frozen=True, tag="x"):
    job_id: bytes
    tenant: str
    actor: str = ""
    successor: Successor | None = None  # of a schedule's next occurrence
    if_version: int = 0  # 0: any


class Fire(Command, frozen=True, tag="f"):
    """Move the watermark to `up_to_ms` (never above the stamp), and fire the named held jobs (at most 100)."""

    up_to_ms: int
    held: list[tuple[bytes, int]] = []  # (job id, version)


class Claim(Command, frozen=True, tag="l"):
    """Lease jobs to a worker; each names the version it was seen with, so that a job is claimed once."""

    jobs: list[tuple[bytes, int]]  # (job id, version); version 0: whatever it is
    lease_ms: int
    worker: str = ""
    is_paced: bool = False  # the jobs' queue has a strict rate, so the time of the claim is recorded (`rates.py`)


class Complete(Command, frozen=True, tag="d"):
    """An attempt's end. `jitter` is 32 random bits: the backoff is jitter / 2^32 of its bound.

    `tenant`, here and in `Extend` and `Release`: whose caller has the token, which counts for jobs of that one alone; empty: the cluster.
    """

    job_id: bytes
    attempt: int
    fencing: int
    outcome: int  # SUCCEEDED, RETRYABLE_FAILURE, FATAL_FAILURE, CANCELLED; of a callback TIMED_OUT too
    jitter: int
    error: bytes = b""  # JSON
    result: bytes = b""  # JSON
    retry_after_ms: int = -1
    tenant: str = ""


class Extend(Command, frozen=True, tag="e"):
    """A heartbeat that asks for another lease length than the one on record."""

    job_id: bytes
    attempt: int
    fencing: int
    lease_ms: int
    tenant: str = ""


class Expire(Command, frozen=True, tag="o"):
    """An attempt whose lease or timeout ran out (`outcome` LEASE_EXPIRED or TIMED_OUT), or, with attempt 0, a job whose start
    deadline passed."""

    job_id: bytes
    attempt: int
    fencing: int
    outcome: int
    jitter: int


class Release(Command, frozen=True, tag="r"):
    """Back to the queue, the attempt not counted."""

    job_id: bytes
    attempt: int
    fencing: int
    undelivered: bool = False  # the claim reached no worker, and a node gives it back: the job was not started
    error: bytes = b""  # JSON: why, where it was tried and is not to count
    tenant: str = ""
    delay_ms: int = 0  # a snooze: the job is RETRYING for this long (format 2)


class Redrive(Command, frozen=True, tag="v"):
    """A DEAD job runs again, `delay_ms` from the stamp. `queue`: only where it is of that one; empty: of any."""

    job_id: bytes
    tenant: str
    delay_ms: int = 0
    author: Author = NOBODY
    queue: str = ""
    dedup_id: int = 0  # as of `Update`


class Discard(Command, frozen=True, tag="w"):
    job_id: bytes
    tenant: str
    author: Author = NOBODY
    queue: str = ""  # as of `Redrive`
    finished: bool = False  # any finished job, not only a DEAD one (format 2)


class KeepAnswer(Command, frozen=True, tag="k"):
    """A call for many jobs with an idempotency key begins (`answer` empty), or was answered."""

    job_id: bytes  # of the key, see `ids.keyed_call_id`
    tenant: str
    queue: str
    fingerprint: bytes
    answer: bytes = b""


class RunNow(Command, frozen=True, tag="n"):
    job_id: bytes
    tenant: str
    actor: str = ""
    successor: Successor | None = None  # of a schedule's next occurrence
    dedup_id: int = 0  # as of `Update`


class Purge(Command, frozen=True, tag="p"):
    """Remove finished jobs of one status of a queue that ended before `before_ms`: at most `limit`, from `after` (a key's tail) on."""

    tenant: str
    queue: str
    status: int
    before_ms: int
    limit: int = 200
    after: bytes = b""
    only: tuple[tuple[bytes, int], ...] | None = None  # (job id, version): no others, for these are what the archive holds


class PutQueue(Command, frozen=True, tag="q"):
    """Meta group: settings of a queue. `settings` is a QueueSettings row; empty: make the queue known, change nothing."""

    tenant: str
    queue: str
    settings: bytes = b""
    author: Author = NOBODY


class PauseQueue(Command, frozen=True, tag="z"):
    tenant: str
    queue: str
    paused: bool
    author: Author = NOBODY
    note: str = ""


# Schedules. Instants need time zones, so the leader computes them and they travel in the command; what a command was computed from
# (version of the definition, occurrence that waits) is named, and where that is no longer so the command changes nothing.


class PutSchedule(Command, frozen=True, tag="S"):
    """Create or replace a schedule; its waiting occurrence is withdrawn and `next` put in its place."""

    definition: bytes  # Definition row; id, version, times and `paused` are set by apply where the schedule exists
    next: NextRun
    create: bool = False  # refuse where the name is taken
    if_version: int = 0  # 0: any
    paused: int = -1  # -1: as it is, a new one is not
    author: Author = NOBODY
    left_out: tuple[int, int, int] | None = None  # (first, last, count) since it stands still: for the record, where that ends


class DropSchedule(Command, frozen=True, tag="D"):
    """Delete a schedule and withdraw what waits; its history stays."""

    tenant: str
    name: str
    author: Author = NOBODY


class PauseSchedule(Command, frozen=True, tag="P"):
    """Stop or go on. To go on, `next` is the first occurrence from now on, and what the pause left out is recorded."""

    tenant: str
    name: str
    paused: bool
    version: int = 0  # the definition's, where going on: `next` was computed for it
    next: NextRun = NextRun()
    left_out: tuple[int, int, int] | None = None  # (first, last, count)
    author: Author = NOBODY
    note: str = ""


class Occur(Command, frozen=True, tag="O"):
    """A schedule's waiting occurrence has come: offer `runs` (instants, oldest first), record what is left out, insert `next`.

    Where `at_ms` is none of `runs` it is skipped for `reason`. `missed`: it was due while nothing could fire.
    """

    tenant: str
    name: str
    version: int
    at_ms: int
    next: NextRun
    runs: list[tuple[int, str]]  # (instant, nominal reading or empty)
    missed: bool = False
    reason: int = 0
    left_out: list[tuple[int, int, int, int]] = []  # (first, last, count, reason), without rows
    decided_ms: int = 0  # the last instant this decides


class Rezone(Command, frozen=True, tag="Z"):
    """New time-zone data: the waiting occurrence `at_ms` moves to `next`, where that differs; the version is noted."""

    tenant: str
    name: str
    version: int
    at_ms: int
    next: NextRun


class StartRun(Command, frozen=True, tag="M"):
    """A run by hand, at `run_at_ms` or `delay_ms` from the stamp. `fingerprint` not empty: the id came from an Idempotency-Key."""

    job_id: bytes
    tenant: str
    name: str
    run_at_ms: int = -1
    delay_ms: int = 0
    payload: bytes | None = None
    fingerprint: bytes = b""
    actor: str = ""
    interval: tuple[int, int] = (-1, -1)  # what it covers: (from, to)
    payload_ref: str = ""  # with an empty `payload`
    traceparent: str = ""
    minute_max: int = 0  # as of `Create`; ignored before format 2


class Backfill(Command, frozen=True, tag="B"):
    """A run for each instant that has no job yet, at most 100: (instant, start of its interval, nominal reading or empty)."""

    tenant: str
    name: str
    version: int
    instants: list[tuple[int, int, str]]
    author: Author = NOBODY


class ChangeMembers(Command, frozen=True, tag="A"):
    """Meta group: write rows of members and groups, all or none, decided on `if_version` of them. 0: the first ones, of a new cluster."""

    if_version: int
    members: list[MemberRow] = []
    groups: list[GroupRow] = []
    cluster_id: bytes = b""  # the last two: with the first rows
    replication_factor: int = 0
    author: Author = NOBODY


class RaiseFormat(Command, frozen=True, tag="format"):
    """Switch the group to a newer format. In the meta group, `if_version` is the version of the members that all offered this format."""

    format: int
    if_version: int = 0


class ReleaseHold(Command, frozen=True, tag="H"):
    """Meta group: a cluster that was restored on hold dispatches from now on."""

    author: Author = NOBODY


class PutSigningKey(Command, frozen=True, tag="signing"):
    """Meta group: a tenant's callbacks are signed with a new key. `overlap_ms`: how long the old one signs as well; -1: only where the
    tenant has none."""

    tenant: str
    key: bytes
    overlap_ms: int = -1
    author: Author = NOBODY


class TrimFeed(Command, frozen=True, tag="trim"):
    """Remove the events of these tenants that happened before an instant."""

    tenants: list[str]
    before_ms: int


class NameFeed(Command, frozen=True, tag="feed"):
    """Meta group: what the feed's cursors carry, unless there is something already."""

    identity: bytes


class TellTrouble(Command, frozen=True, tag="trouble"):
    """The group of a queue's name: trouble begins or, with `until_ms`, is over. `is_event` False: nobody listens any more."""

    tenant: str
    trouble: TroubleRow
    is_event: bool = True


class PutSink(Command, frozen=True, tag="sink"):
    """Meta group."""

    tenant: str
    name: str
    sink: SinkRow
    author: Author = NOBODY


class DropSink(Command, frozen=True, tag="-sink"):
    tenant: str
    name: str
    author: Author = NOBODY


class NoteSinkProgress(Command, frozen=True, tag="sent"):
    """Where the group's next leader goes on; None: the sink is gone."""

    tenant: str
    name: str
    progress: SinkProgress | None


class PutTenant(Command, frozen=True, tag="tenant"):
    """Meta group: make a tenant, or change its settings."""

    tenant: str
    author: Author = NOBODY
    settings: TenantRow = TenantRow()


class DropTenant(Command, frozen=True, tag="-tenant"):
    """Meta group: from now on nobody knows it. What it has goes by `WipeTenant`."""

    tenant: str
    author: Author = NOBODY


class WipeTenant(Command, frozen=True, tag="wipe"):
    """Any group: remove the next `limit` things that a tenant has there; with the last one in the meta group, the tenant itself."""

    tenant: str
    limit: int = 200


class CreateToken(Command, frozen=True, tag="token"):
    """Meta group. `tenant` empty: a cluster token. `expires_at_ms` 0: never."""

    tenant: str
    digest: bytes  # SHA-256; nothing else of a token gets here
    name: str
    scopes: int
    queues: tuple[str, ...] | None = None
    expires_at_ms: int = 0
    author: Author = NOBODY


class RotateToken(Command, frozen=True, tag="rotate"):
    """Meta group: `digest` takes the place of `old`, which goes on for `overlap_ms`. `expires_at_ms` -1: it lives as long as the old one
    was meant to."""

    tenant: str
    old: bytes
    digest: bytes
    overlap_ms: int
    expires_at_ms: int = -1
    author: Author = NOBODY


class RevokeToken(Command, frozen=True, tag="revoke"):
    tenant: str
    digest: bytes
    author: Author = NOBODY


class RecordChange(Command, frozen=True, tag="note"):
    """Meta group: a call changes something by many commands, or by none."""

    author: Author
    tenant: str
    thing: str


class NoteTokensUsed(Command, frozen=True, tag="used"):
    """Meta group: when tokens were used last, to the hour."""

    tokens: list[tuple[str, bytes]]  # (tenant, digest)
    hour_ms: int


AnyCommand = (
    Create
    | Update
    | Cancel
    | Fire
    | Claim
    | Complete
    | Extend
    | Expire
    | Release
    | Redrive
    | Discard
    | RunNow
    | Purge
    | PutQueue
    | PauseQueue
    | PutSchedule
    | DropSchedule
    | PauseSchedule
    | Occur
    | Rezone
    | StartRun
    | Backfill
    | ChangeMembers
    | ReleaseHold
    | KeepAnswer
    | PutSigningKey
    | CreateFlow
    | CreateWithKey
    | Clear
    | TrimFeed
    | NameFeed
    | TellTrouble
    | PutSink
    | DropSink
    | NoteSinkProgress
    | PutTenant
    | DropTenant
    | WipeTenant
    | CreateToken
    | RotateToken
    | RevokeToken
    | NoteTokensUsed
    | RecordChange
    | RaiseFormat
)


class Reply(msgspec.Struct, frozen=True, gc=False):
    """What apply answers. `refusal` is the code of an error in core/errors.py, empty where the command took effect (or had before)."""

    refusal: str = ""
    detail: str = ""
    state: JobState | None = None
    replayed: bool = False
    states: tuple[JobState | None, ...] = ()  # Claim: one per job, None where it could not be claimed; CreateFlow: one per task
    count: int = 0  # Purge: jobs removed
    cursor: bytes = b""  # Purge: where to go on; empty: the end was reached
    counts: tuple[int, ...] = ()  # Backfill: runs made, occurrences left out, occurrences that had a job
    pointer: str = ""  # of a refusal: the field at fault
    others: tuple[bytes, ...] = ()  # CreateWithKey: the ids of the jobs that it replaced or, without `state`, of the one it kept


class EntryPayload(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The payload of one log entry: all commands of one group and turn."""

    version: int  # the format that a release must know to read and apply the entry
    stamp_ms: int
    commands: list[AnyCommand]
    may_fire: bool = False  # whoever cut it may move the watermark to the stamp, should a command turn out to start a flow's task


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(EntryPayload).decode


def encode_entry(entry: EntryPayload) -> bytes:
    return _encode(entry)


def entry_format(payload: bytes) -> int:
    """Return the `version` of an encoded entry without decoding its commands."""
    return payload[1]  # a msgpack integer below 128, behind the one byte that opens the array


def decode_entry(payload: bytes) -> EntryPayload:
    """Raises `msgspec.ValidationError` for a command this release does not know: the node must stop, never skip it."""
    return _decode(payload)
