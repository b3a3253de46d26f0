"""A 10 ms cache for the results of token and quota checks.

A busy node gets bursts of a hundred requests from one caller, and checking each from scratch costs a tenth of its throughput.
"""

from __future__ import annotations

import asyncio
from typing import Final, TypeVar

Value = TypeVar("Value")

# This is 1% of the one second by which a revocation or a tenant's job count may be out of date.
TTL_S: Final = 0.01


class TtlCache(dict[str, Value]):
    """A dictionary that clears itself `TTL_S` after its first entry is added with `keep`."""

    def keep(self, key: str, value: Value) -> None:
        if not self:
            asyncio.get_running_loop().call_later(TTL_S, self.clear)
        self[key] = value
