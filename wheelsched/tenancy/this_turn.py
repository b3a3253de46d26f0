"""A busy node takes dozens of calls of one caller in a turn of its loop. Checking each of them anew cost a tenth of the rate."""

from __future__ import annotations

import asyncio
from typing import TypeVar

Found = TypeVar("Found")


class ThisTurn(dict[str, Found]):
    """What was found out in this turn of the loop, and is forgotten in the next."""

    def keep(self, key: str, found: Found) -> None:
        if not self:
            asyncio.get_running_loop().call_soon(self.clear)
        self[key] = found
