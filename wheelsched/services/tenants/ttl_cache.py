"""A busy node takes a hundred calls of one caller in a moment. Checking each of them anew cost a tenth of the rate."""

from __future__ import annotations

import asyncio
from typing import Final, TypeVar

Found = TypeVar("Found")

# A hundredth of the second that a revocation, or a count of a tenant's jobs, may be late by.
KEPT_S: Final = 0.01


class TtlCache(dict[str, Found]):
    """What was found out a moment ago."""

    def keep(self, key: str, found: Found) -> None:
        if not self:
            asyncio.get_running_loop().call_later(KEPT_S, self.clear)
        self[key] = found
