"""The outbox table as the relay sees it. Each database library implements `Storage` and `Rows`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, TypedDict, TypeVar

T = TypeVar("T")

DEFAULT_TABLE: Final = "wheelsched_outbox"
# Tables that an earlier release created lack this column until they are migrated, so `add` never names it.
LEASE_COLUMN: Final = "leased_until_us"
# How many rows one INSERT holds. Old versions of SQLite allow 999 parameters.
INSERT_ROWS_MAX: Final = 200
# Starts each of the relay's transactions on PostgreSQL. The statistics of an outbox are nearly always stale, and would make the planner
# read and sort the whole backlog. The first timeout frees the row locks of a relay that vanishes in the middle of a transaction. The second
# ends a wait for a migration's lock before the relay would abandon its connection.
TUNE_POSTGRESQL: Final = (
    "SELECT set_config('enable_sort', 'off', true), set_config('enable_seqscan', 'off', true), set_config('jit', 'off', true), "
    "set_config('idle_in_transaction_session_timeout', '30s', true), set_config('lock_timeout', '15s', true)"
)


@dataclass(slots=True)
class TableRef:
    """Identifies an outbox's table. `definition` is the SQLAlchemy `Table`, once there is one."""

    name: str
    schema: str | None = None
    definition: Any = None


class NewRow(TypedDict):
    """The columns that `Outbox.add` writes. `ordering_key` is a hash of the queue and job key, or None for a job without a key."""

    idempotency_key: str
    ordering_key: str | None
    body: str


class ListedRow(NamedTuple):
    """A row that waits to be relayed, without its body."""

    id: int
    idempotency_key: str
    ordering_key: str | None
    leased_until_us: int | None = None


class PendingRow(NamedTuple):
    """A row that a relay is about to send."""

    id: int
    idempotency_key: str
    ordering_key: str | None
    body: str


class Lease(NamedTuple):
    """A relay's hold on some rows, in microseconds since the epoch. `until_us` is stored in the rows, and also identifies the lease.

    Another lease counts only if it ends after `now_us` and no later than `horizon_us`. One that ends later comes from a wrong clock.
    """

    now_us: int
    until_us: int
    horizon_us: int


@dataclass(frozen=True, slots=True)
class RejectedRow:
    """An outbox row that the server rejected.

    Attributes:
        id: The row's primary key.
        body: The request to create the job, as JSON text.
        error: The error's code and explanation.
    """

    id: int
    body: str
    error: str


class Rows(Protocol):
    """The outbox table within one transaction. A row is *pending* if it has no error.

    SQLite can give a deleted row's id to a new row, so `delete` and `reject` match the idempotency key as well.
    """

    def column_names(self) -> list[str]: ...

    def list_unkeyed(self, columns: Sequence[str], after_id: int | None, limit: int) -> list[ListedRow]:
        """Return pending rows that have no ordering key, by ascending id."""
        ...

    def list_keyed(self, columns: Sequence[str], after_key: str, limit: int) -> list[ListedRow]:
        """Return pending rows whose ordering key is above `after_key`, by ascending key and then id."""
        ...

    def lock(self, ids: Sequence[int]) -> Sequence[int]:
        """Lock these rows and return their ids, skipping those that another transaction has locked. On SQLite, just return `ids`."""
        ...

    def lease(self, ids: Sequence[int], lease: Lease) -> None:
        """Store `lease` in those of the rows that have no other lease that counts."""
        ...

    def read(self, ids: Sequence[int], lease: Lease | None) -> list[PendingRow]:
        """Return those of the rows that are pending and have this lease, in any order."""
        ...

    def release(self, ids: Sequence[int], lease: Lease) -> None:
        """Remove the lease from those of the rows that still have it."""
        ...

    def delete(self, rows: Sequence[PendingRow]) -> None: ...

    def reject(self, row: PendingRow, error: str) -> None: ...

    def list_rejected(self, limit: int) -> list[RejectedRow]: ...

    def clear_errors(self, ids: Sequence[int] | None) -> int:
        """Make these rejected rows, or all of them, pending again. Return how many there were."""
        ...


class Storage(ABC):
    """Access to an outbox table through one database library."""

    @abstractmethod
    def transact(self, work: Callable[[Rows], T]) -> T:
        """Call `work` in a transaction, and commit unless it raises."""

    @abstractmethod
    def create_table(self) -> None:
        """Create the table and its index unless they exist."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection that `transact` keeps for the calling thread, if any."""

    def drop_idle_connections(self) -> None:  # noqa: B027
        """Forget the pooled connections that another thread would get, because they may lead to the same silent server."""


def split_inserts(rows: Sequence[NewRow]) -> list[Sequence[NewRow]]:
    """Split `rows` into one group for each INSERT, of at most about 4 MB, because MySQL limits the size of a statement."""
    groups: list[Sequence[NewRow]] = []
    start = size = 0
    for end, row in enumerate(rows, 1):
        size += len(row["body"])
        if end == len(rows) or end - start == INSERT_ROWS_MAX or size > 1_000_000:
            groups.append(rows[start:end])
            start, size = end, 0
    return groups
