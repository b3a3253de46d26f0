"""Puts a list of ids into the order in which a bulk action must take them, in the same way for the server and the SDK."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeVar

Item = TypeVar("Item")


def in_bulk_order(verb: str, items: Sequence[Item], sort_keys: Mapping[Item, str]) -> list[Item]:
    """Sort the items that have a sort key. In a cancellation the others come first, and otherwise each stays where it is."""
    if verb == "cancel":
        return sorted(items, key=lambda item: sort_keys.get(item, ""))
    ordered = iter(sorted((item for item in items if item in sort_keys), key=sort_keys.__getitem__))
    return [next(ordered) if item in sort_keys else item for item in items]
