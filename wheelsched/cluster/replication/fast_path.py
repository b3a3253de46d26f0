"""Commands of a batch by their groups."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from wheelsched._native import compiled
from wheelsched.core.ids import group_of

_ROWS: Final = compiled("rows")

Groups = dict[int, tuple[list[Any], list[int], int, int]]


def with_groups(commands: Sequence[Any], group_count: int) -> list[tuple[int, Any]]:
    """(group, command) of each; they name a job."""
    if _ROWS is None:
        return [(group_of(command.job_id, group_count), command) for command in commands]
    pairs: list[tuple[int, Any]] = _ROWS.with_groups(commands, group_count)
    return pairs


def by_group(commands: Sequence[tuple[int, Any]], create_kind: type[Any], complete_kind: type[Any]) -> Groups | None:
    """Commands, their positions, their bytes together and the first stamp at which one may leave a due job, by group; None where one of
    them is neither a create nor an end of an attempt, and without compiled code: then each goes into the inbox by itself."""
    return None if _ROWS is None else _ROWS.by_group(commands, create_kind, complete_kind)
