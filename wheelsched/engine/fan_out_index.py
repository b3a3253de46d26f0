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
from wheelsched.model.states import FINAL

# The field of `ChildCounts` for each final status. A child with any other status is unfinished.
_COUNT_OF: Final = {int(status): status.name.lower() for status in FINAL}


def parent_row(txn: Transaction, parent_id: bytes) -> ParentRow | None:
    row = txn.get(keys.SCHEDULES, fan_out.parent_key(txn.group, parent_id))
    return None if row is None else fan_out.decode_parent_row(row)


def counts_of(txn: Transaction, parent: JobState) -> ChildCounts:
    row = parent_row(txn, parent.job_id)
    assert row is not None
    return row.counts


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
    txn.put(keys.SCHEDULES, fan_out.cancellation_key(txn.group, parent), fan_out.encode(row))
    return True


def with_current_counts(txn: Transaction, state: JobState) -> JobState:
    """Return the state of a job that is being claimed. If it is a parent, add the counts that its worker gets."""
    link = link_of(state)
    return fan_out.with_link(state, replace(link, claimed_counts=counts_of(txn, state))) if link.stage else state
