"""Commands that follow one another and are alike, applied together by compiled code, where there is any.

Most entries under load are such runs, and what a job costs by itself is the calls around it. The rule is what the handlers in `jobs.py`
and `attempts.py` do to each: `native/rows.pyx` does the same to those with which nothing is unusual, and stops at the first that is.
`tests/contract/test_native_rows.py` holds it to that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice

from msgspec.structs import replace

from wheelsched.core import limits
from wheelsched.core.ids import order_of
from wheelsched.engine.context import Context
from wheelsched.engine.transaction import Transaction
from wheelsched.model.commands import AnyCommand, Claim, Complete, Create, Reply
from wheelsched.model.effects import JobsChanged
from wheelsched.model.rows import JobState

_PRIORITIES = 3


def apply_run(context: Context, commands: Sequence[AnyCommand], start: int) -> list[Reply]:
    """Apply the run that begins at `start`; a reply for each of its commands, none where the first one is for its handler."""
    if context.txn.compiled is None:
        return []
    first = commands[start]
    if type(first) is Create:
        return [] if first.minute_max else _create_run(context, commands, start)
    return _succeed_run(context, commands, start) if type(first) is Complete else []


def _create_run(context: Context, commands: Sequence[AnyCommand], start: int) -> list[Reply]:
    """Creates with a key are a run of their own, up to one whose key has made a job before. One alone is none."""
    if start + 1 >= len(commands):
        return []
    first, second = commands[start], commands[start + 1]
    if type(first) is not Create or type(second) is not Create or bool(first.fingerprint) is not bool(second.fingerprint):
        return []
    txn = context.txn
    group = context.group_state
    stamps = (context.stamp_ms, context.time_ms, group.watermark_ms, group.order)
    if first.fingerprint:
        keyed = _new_ones(context, commands, start)
        # What the key adds is in the state alone, so the rows are made as those of any job.
        states, tallies = txn.create_many([replace(command, fingerprint=b"") for command in keyed], 0, stamps)
        keep_until_ms = context.time_ms + limits.KEEP_KEYED_MS
        for place, command in enumerate(keyed):
            state = states[place] = replace(states[place], fingerprint=command.fingerprint, keep_until_ms=keep_until_ms)
            txn.put_state(state.job_id, state)
    else:
        states, tallies = txn.create_many(commands, start, stamps)
    for tenant, queue, priority, count, stored_bytes in tallies:
        # SCHEDULED is status 0: its cells come first.
        assert priority < _PRIORITIES
        counts = txn.counts(tenant, queue)
        counts.cells[priority] += count
        counts.stored_bytes += stored_bytes
    if states:
        group.order = order_of(states[-1].serial)
        context.effects.append(JobsChanged("create", [], states))
    return [Reply(state=state) for state in states]


def _new_ones(context: Context, commands: Sequence[AnyCommand], start: int) -> list[Create]:
    """Keyed creates from `start` on, up to one whose key has made a job, be it in this very run."""
    found: dict[bytes, Create] = {}
    for command in islice(commands, start, None):
        if type(command) is not Create or not command.fingerprint or command.minute_max or not command.payload:
            break
        if command.job_id in found or context.txn.state(command.job_id) is not None:
            break
        found[command.job_id] = command
    return list(found.values())


def claim_run(context: Context, command: Claim, start: int) -> list[JobState]:
    """Lease the jobs from `start` on with which nothing is unusual."""
    txn, group = context.txn, context.group_state
    if txn.compiled is None or len(command.jobs) == 1:
        return []
    stamps = (context.stamp_ms, context.time_ms, group.watermark_ms)
    befores, afters = txn.claim_many(command.jobs, start, stamps, group.fencing, command.lease_ms, command.worker)
    if afters:
        group.fencing += len(afters)
        _changed(context, "claim", befores, afters)
    return afters


def _succeed_run(context: Context, commands: Sequence[AnyCommand], start: int) -> list[Reply]:
    befores, afters = context.txn.succeed_many(commands, start, context.time_ms)
    if afters:
        _changed(context, "succeeded", befores, afters)
    return [Reply(state=state) for state in afters]


def _changed(context: Context, cause: str, befores: list[JobState], afters: list[JobState]) -> None:
    """What `Context.change` does beside storing the row, for many whose rows are stored."""
    tallies = context.txn.tally_moves(befores, afters)
    for tenant, queue, before, after, priority, _, count, grown_bytes in tallies:
        counts = context.txn.counts(tenant, queue)
        counts.stored_bytes += grown_bytes
        counts.cells[before * _PRIORITIES + priority] -= count
        counts.cells[after * _PRIORITIES + priority] += count
    context.effects.append(JobsChanged(cause, befores, afters, tallies))


def needs_reading(commands: list[AnyCommand], kept_states: Mapping[bytes, JobState], kept_rows: Mapping[bytes, bytes]) -> list[AnyCommand]:
    """The commands that may ask for rows: not creates without a key, nor ends of attempts whose state and row are kept. Without compiled
    code to tell them apart, all: what is kept is found in the end."""
    compiled = Transaction.compiled
    if compiled is not None:
        commands = compiled.needs_reading(commands, Create, Complete, kept_states, kept_rows)
    return commands
