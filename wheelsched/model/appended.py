"""Keeps a row's bytes as a release wrote them while the fields appended since are unused.

msgspec writes every field of a struct, so an appended field would change every row, and replicas of two releases would differ. Rows
are therefore written without the trailing fields that are newer than format 1 and have their defaults. The API accepts other values
only once the cluster has switched formats (`FormatUpgrade.require`), so no encoder needs to know the format.
"""

from __future__ import annotations

import msgspec


def used_fields(row: msgspec.Struct, last_released: str) -> tuple[object, ...]:
    """Return the values to encode: all up to the field `last_released`, and later ones up to the last that differs from its default.

    An appended field needs an immutable default, such as a number, a string or a tuple.
    """
    values, defaults = msgspec.structs.astuple(row), row.__struct_defaults__
    released_count, unused_count = row.__struct_fields__.index(last_released) + 1, 0
    while len(values) - unused_count > released_count and values[-1 - unused_count] == defaults[-1 - unused_count]:
        unused_count += 1
    return values[: len(values) - unused_count]
