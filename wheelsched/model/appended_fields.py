"""Leaves newly appended fields out of an encoded row while they have their defaults, so that old and new releases write the same bytes.

msgspec writes every field of a struct, so an appended field would change every row, and replicas of two releases would differ. Rows
are therefore written without the trailing fields that are newer than format 1 and have their defaults. The API accepts other values
only once the cluster has switched formats (`FormatUpgrader.require`), so no encoder needs to know the format.
"""

from __future__ import annotations

from functools import cache

import msgspec


def used_fields(row: msgspec.Struct, last_released: str) -> tuple[object, ...]:
    """Return the row's field values to encode, leaving out new fields at the end that still have their defaults.

    A row that uses no new field thus encodes to the same bytes as in the previous release.

    `last_released` names the last field that is always written. Every field after it counts as new, and needs an immutable default such as
    a number, a string or a tuple.
    """
    values = msgspec.structs.astuple(row)
    released_count, new_defaults = _new_fields(type(row), last_released)
    if values[released_count:] == new_defaults:
        return values[:released_count]
    count = len(values)
    while values[count - 1] == new_defaults[count - 1 - released_count]:
        count -= 1
    return values[:count]


@cache
def _new_fields(kind: type[msgspec.Struct], last_released: str) -> tuple[int, tuple[object, ...]]:
    """Return the number of fields that are always written, and the defaults of the others."""
    released_count = kind.__struct_fields__.index(last_released) + 1
    new_count = len(kind.__struct_fields__) - released_count
    return released_count, kind.__struct_defaults__[len(kind.__struct_defaults__) - new_count :]
