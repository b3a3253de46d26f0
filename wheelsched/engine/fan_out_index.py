"""Keeps each parent's list and counts of children (`model/fan_out.py`) in step with the jobs.

`ApplyContext` calls these functions for every change to a parent or a child, so no rule can miss a count.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.engine.transaction import Transaction
from wheelsched.model import fan_out, keys
from wheelsched.model.fan_out import ChildCancellationRow, ParentRow, link_of
from wheelsched.model.rows import JobState
from wheelsched.model.schedules import ChildCounts
from wheelsched.model.states import FINAL, Status

# The field of `ChildCounts` for each final status. A child with any other status is unfinished.
_COUNT_OF: Final = {int(status): status.name.lower() for status in FINAL}
# Parents can be nested to any depth, but a command's work must be bounded.
_ANCESTORS_MAX: Final = 100


def parent_row(txn: Transaction, parent_id: bytes) -> ParentRow | None:
    row = txn.get(keys.SCHEDULES, fan_out.parent_key(txn.group, parent_id))
    return None if row is None else fan_out.decode_parent_row(row)


def counts_of(txn: Transaction, parent: JobState) -> ChildCounts:
    row = parent_row(txn, parent.job_id)
    assert row is not None
    return row.counts


def must_wait(txn: Transaction, parent: JobState) -> bool:
    """Return whether a parent has a child that is unfinished, or that its redrive may have yet to reach."""
    return bool(counts_of(txn, parent).unfinished) or txn.get(keys.SCHEDULES, fan_out.redrive_key(txn.group, parent.job_id)) is not None


def on_change(txn: Transaction, before: JobState | None, after: JobState) -> None:
    """Record that a parent or a child was created (`before` is None), or has changed."""
    link = link_of(after)
    if before is None and link.stage:
        txn.put(keys.SCHEDULES, fan_out.parent_key(txn.group, after.job_id), fan_out.encode(ParentRow(after.serial)))
    if not link.parent:
        return
    new = _COUNT_OF.get(after.status, "unfinished")
    if before is None:
        txn.put(keys.SCHEDULES, fan_out.child_key(txn.group, link.parent, after.serial), fan_out.encode(after.job_id))
        _add_to_counts(txn, after, {"total": 1, new: 1})
    elif (old := _COUNT_OF.get(before.status, "unfinished")) != new:
        _add_to_counts(txn, after, {old: -1, new: 1})


def _add_to_counts(txn: Transaction, child: JobState, changes: dict[str, int]) -> None:
    parent_id = link_of(child).parent
    row = parent_row(txn, parent_id)
    if row is None or row.serial > child.serial:
        return  # the parent has been deleted
    counts = replace(row.counts, **{name: getattr(row.counts, name) + change for name, change in changes.items()})
    txn.put(keys.SCHEDULES, fan_out.parent_key(txn.group, parent_id), fan_out.encode(replace(row, counts=counts)))


def note_nested_parent(txn: Transaction, parent_id: bytes) -> None:
    """Record that one of a parent's children is a parent too."""
    row = parent_row(txn, parent_id)
    assert row is not None
    txn.put(keys.SCHEDULES, fan_out.parent_key(txn.group, parent_id), fan_out.encode(replace(row, has_nested_parents=True)))


def on_delete(txn: Transaction, state: JobState) -> None:
    """Delete the rows of a parent or a child that is being deleted. A deleted child stays in its parent's counts."""
    link = link_of(state)
    if link.stage:
        txn.delete(keys.SCHEDULES, fan_out.parent_key(txn.group, state.job_id))
    if link.parent:
        txn.delete(keys.SCHEDULES, fan_out.child_key(txn.group, link.parent, state.serial))


def request_cancellation(txn: Transaction, parent: JobState, last_serial: int, actor: str) -> bool:
    """Note that the children of a cancelled parent must be cancelled too. Return False if none can be unfinished."""
    children = parent_row(txn, parent.job_id)
    if children is None or not children.may_have_work:
        return False
    row = ChildCancellationRow(parent.serial, last_serial, actor)
    txn.put(keys.SCHEDULES, fan_out.cancellation_key(txn.group, parent.job_id, parent.serial), fan_out.encode(row))
    return True


def request_discard(txn: Transaction, parent: JobState, last_serial: int, actor: str) -> bool:
    """Note that the children of a discarded parent must be discarded too. Return False if it has none."""
    if not txn.has_any(keys.SCHEDULES, fan_out.children_prefix(txn.group, parent.job_id)):
        return False
    key = fan_out.cancellation_key(txn.group, parent.job_id, parent.serial)
    cancels = is_cancelled(txn, parent) or txn.get(keys.SCHEDULES, key) is not None
    row = fan_out.encode(ChildCancellationRow(parent.serial, last_serial, actor, discards=True, cancels=cancels))
    txn.put(keys.SCHEDULES, key, row)
    if cancels:
        txn.put(keys.SCHEDULES, fan_out.cancelled_parent_key(txn.group, parent.job_id), row)
    return True


def request_late_discard(txn: Transaction, child: JobState) -> bool:
    """Have a child discarded that was still stopping when its cancelled parent was discarded. Return whether it is such a child."""
    row = _cancelled_parent_row(txn, child)
    if row is None or not row.discards:
        return False
    key, after = fan_out.cancellation_key(txn.group, link_of(child).parent, row.after), child.serial - 1
    if (pending := txn.get(keys.SCHEDULES, key)) is not None:
        after = min(after, fan_out.decode_cancellation_row(pending).after)
    txn.put(keys.SCHEDULES, key, fan_out.encode(replace(row, after=after)))
    return True


def is_cancelled(txn: Transaction, job: JobState) -> bool:
    """Return whether a job or one of its ancestors has been cancelled, even if that ancestor has been deleted since (format 8)."""
    for _ in range(_ANCESTORS_MAX):
        if job.status in (Status.CANCELLED, Status.CANCEL_REQUESTED):
            return True
        if not (parent_id := link_of(job).parent):
            return False
        parent = txn.state(parent_id)
        if parent is None or parent.status == Status.DISCARDED or parent.serial > job.serial:
            return _cancelled_parent_row(txn, job) is not None
        job = parent
    return False


def _cancelled_parent_row(txn: Transaction, child: JobState) -> ChildCancellationRow | None:
    stored = txn.get(keys.SCHEDULES, fan_out.cancelled_parent_key(txn.group, link_of(child).parent))
    row = None if stored is None else fan_out.decode_cancellation_row(stored)
    return row if row is not None and row.after < child.serial <= row.until else None


def remember_cancellation(txn: Transaction, deleted: JobState, last_serial: int) -> None:
    """Record that a deleted parent was cancelled, and forget that again when its last child is deleted (format 8)."""
    group, link = txn.group, link_of(deleted)
    if link.stage and txn.has_any(keys.SCHEDULES, fan_out.children_prefix(group, deleted.job_id)) and is_cancelled(txn, deleted):
        key = fan_out.cancelled_parent_key(group, deleted.job_id)
        if (row := txn.get(keys.SCHEDULES, key)) is None or fan_out.decode_cancellation_row(row).after != deleted.serial:
            txn.put(keys.SCHEDULES, key, fan_out.encode(ChildCancellationRow(deleted.serial, last_serial, "")))
    key, siblings = fan_out.cancelled_parent_key(group, link.parent), fan_out.children_prefix(group, link.parent)
    if link.parent and txn.get(keys.SCHEDULES, key) is not None and not txn.has_any(keys.SCHEDULES, siblings):
        txn.delete(keys.SCHEDULES, key)


def with_current_counts(txn: Transaction, state: JobState) -> JobState:
    """Return the state of a job that is being claimed. If it is a parent, add the counts that its worker gets."""
    link = link_of(state)
    return fan_out.with_link(state, replace(link, claimed_counts=counts_of(txn, state))) if link.stage else state
