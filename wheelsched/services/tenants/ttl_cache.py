"""A busy node takes a hundred calls of one caller in a moment. Checking each of them anew cost a tenth of the rate."""

from __future__ import annotations

import asyncio
from typing import Final, TypeVar

Value = TypeVar("Value")

# A hundredth of the second that a revocation, or a count of a tenant's jobs, may be late by.
TTL_S: Final = 0.01


class TtlCache(dict[str, Value]):
    """What was found out a moment ago."""

    def keep(self, key: str, value: Value) -> None:
        if not self:
            asyncio.get_running_loop().call_later(TTL_S, self.clear)
        self[key] = value
