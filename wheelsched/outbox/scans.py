"""How a relay finds its next rows, at a cost that does not depend on how many are waiting.

Each scan reads one page at a time from the index on `(ordering_key, id)`. A *sweep* is one trip through its part of that index.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from itertools import groupby, islice, takewhile
from operator import attrgetter
from typing import Final

from wheelsched.outbox.storage import Lease, ListedRow, PendingRow, Rows

# The rows of a key are sent one per request, so this is how many requests one key can make the others wait for.
ROWS_PER_KEY_MAX: Final = 10


class Scan(ABC):
    """A relay's position in the table during one flush.

    Attributes:
        is_caught_up: Whether the last whole sweep sent no full page, so that there is no backlog.
        is_idle: Whether a whole sweep has found nothing to send, and nothing has been sent since.
    """

    def __init__(self, page_size: int) -> None:
        self._page_size = page_size
        self.is_caught_up = self.is_idle = False
        self._at_end = self._sweep_has_sent = self._sweep_has_backlog = False

    @abstractmethod
    def read_page(self, rows: Rows, columns: Sequence[str]) -> list[ListedRow]:
        """Return the pending rows at the current position."""

    @abstractmethod
    def choose(self, page: Sequence[ListedRow], lease: Lease) -> list[list[ListedRow]]:
        """Return the rows of `page` that may be sent now, as chains. The rows of one chain must be sent in order."""

    @abstractmethod
    def _move(self, page: Sequence[ListedRow], has_sent: bool, failed: Collection[PendingRow]) -> None: ...

    def advance(self, page: Sequence[ListedRow], *, has_sent: bool, failed: Collection[PendingRow]) -> None:
        """Move on from `page`. The rows that have `failed` for the moment are passed over from now on, so that they hold up no others."""
        self._at_end = len(page) < self._page_size
        if has_sent:
            self._sweep_has_sent, self.is_idle = True, False
            if not self._at_end:
                self._sweep_has_backlog, self.is_caught_up = True, False
        if self._at_end:
            self.is_idle, self.is_caught_up = not self._sweep_has_sent, not self._sweep_has_backlog
            self._sweep_has_sent = self._sweep_has_backlog = False
        self._move(page, has_sent, failed)


class UnkeyedScan(Scan):
    """Finds the oldest rows that have no job key."""

    def __init__(self, page_size: int) -> None:
        super().__init__(page_size)
        self._after_id: int | None = None
        self._last_failed_id: int | None = None

    def read_page(self, rows: Rows, columns: Sequence[str]) -> list[ListedRow]:
        return rows.list_unkeyed(columns, self._after_id, self._page_size)

    def choose(self, page: Sequence[ListedRow], lease: Lease) -> list[list[ListedRow]]:
        return [[row] for row in page if _is_free(row, lease)]

    def _move(self, page: Sequence[ListedRow], has_sent: bool, failed: Collection[PendingRow]) -> None:
        if failed:
            self._last_failed_id = max(row.id for row in failed)
        # Return to the front after each batch, because a row may have committed late or lost its lease.
        self._after_id = self._last_failed_id if has_sent or self._at_end else page[-1].id


class KeyedScan(Scan):
    """Visits the job keys in turn, and finds the oldest rows of each. It skips the rest of a key's backlog without reading it."""

    def __init__(self, page_size: int) -> None:
        super().__init__(page_size)
        self._after_key = ""
        self._failed_keys: set[str | None] = set()

    def read_page(self, rows: Rows, columns: Sequence[str]) -> list[ListedRow]:
        return rows.list_keyed(columns, self._after_key, self._page_size)

    def choose(self, page: Sequence[ListedRow], lease: Lease) -> list[list[ListedRow]]:
        chains = (
            list(islice(takewhile(lambda row: _is_free(row, lease), rows), ROWS_PER_KEY_MAX))
            for key, rows in groupby(page, attrgetter("ordering_key"))
            if key not in self._failed_keys
        )
        return [chain for chain in chains if chain]

    def _move(self, page: Sequence[ListedRow], has_sent: bool, failed: Collection[PendingRow]) -> None:
        self._failed_keys.update(row.ordering_key for row in failed)
        self._after_key = "" if self._at_end else page[-1].ordering_key or ""


def _is_free(row: ListedRow, lease: Lease) -> bool:
    return row.leased_until_us is None or not lease.now_us < row.leased_until_us <= lease.horizon_us
