"""The outbox table as the relay sees it. Each database library implements `Storage` and `Rows`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol, TypedDict, TypeVar

T = TypeVar("T")

DEFAULT_TABLE: Final = "wheelsched_outbox"
# If a relay's machine vanishes, PostgreSQL would hold its row locks until TCP gives up, which takes hours.
LIMIT_IDLE_TRANSACTION: Final = "SET LOCAL idle_in_transaction_session_timeout = '5min'"


class NewRow(TypedDict):
    """The columns that `Outbox.add` writes. `ordering_key` is a hash of the queue and job key, or None for a job without a key."""

    idempotency_key: str
    ordering_key: str | None
    body: str


class PendingRow(NamedTuple):
    """A row that waits to be relayed."""

    id: int
    idempotency_key: str
    body: str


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
    """The outbox table within one transaction."""

    def lock_pending(self, *, after_id: int, limit: int) -> list[PendingRow]:
        """Lock and return rows without an error, by ascending id.

        Skip rows that another transaction has locked, and rows behind an earlier pending row with the same `ordering_key`.
        """
        ...

    def delete(self, ids: Sequence[int]) -> None: ...

    def reject(self, row_id: int, error: str) -> None: ...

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
