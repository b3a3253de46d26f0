"""Sorts the commands of a batch into their Raft groups, with compiled code if it is available."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from wheelsched._native import compiled
from wheelsched.core.ids import group_of

_ROWS: Final = compiled("rows")

Groups = dict[int, tuple[list[Any], list[int], int, int]]


def with_groups(commands: Sequence[Any], group_count: int) -> list[tuple[int, Any]]:
    """Return a (group, command) pair for each command. Every command must have a `job_id`."""
    if _ROWS is None:
        return [(group_of(command.job_id, group_count), command) for command in commands]
    pairs: list[tuple[int, Any]] = _ROWS.with_groups(commands, group_count)
    return pairs


def by_group(commands: Sequence[tuple[int, Any]], create_kind: type[Any], complete_kind: type[Any]) -> Groups | None:
    """Sort (group, command) pairs by group in compiled code, so that each group's commands can be queued as one item.

    Each group maps to its commands, their positions in `commands`, their total bytes, and the earliest time at which one of them may make a
    job due. `create_kind` and `complete_kind` are the classes `Create` and `Complete`.

    Return None if compiled code is unavailable or any command is not a plain create or completion. The caller then queues them singly.
    """
    return None if _ROWS is None else _ROWS.by_group(commands, create_kind, complete_kind)
