"""Puts the jobs of ordered keys in their order within a list of ids, in the same way for the server and the SDK."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeVar

Item = TypeVar("Item")
Key = TypeVar("Key", str, bytes)


def partially_sorted(items: Sequence[Item], sort_keys: Mapping[Item, Key]) -> list[Item]:
    """Sort the items that have a sort key among themselves, and leave each of the others where it is."""
    ordered = iter(sorted((item for item in items if item in sort_keys), key=sort_keys.__getitem__))
    return [next(ordered) if item in sort_keys else item for item in items]
