"""`Relay`: moves rows from an outbox table to the server."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from wheelsched.client import Client
from wheelsched.client.blobs import by_reference
from wheelsched.client.blocking import finished
from wheelsched.client.calls import item_error
from wheelsched.client.encoding import decode, encode_object
from wheelsched.client.transport import Backoff
from wheelsched.core.errors import InvalidRequest, PayloadTooLarge, QuotaExceeded, Unauthenticated, WheelschedError
from wheelsched.core.limits import BATCH_ITEMS_MAX, ERROR_BYTES_MAX
from wheelsched.outbox.outbox import Outbox
from wheelsched.outbox.storage import PendingRow, Rows

log = structlog.get_logger("wheelsched.outbox")

_BACKOFF: Final = Backoff(initial_s=0.5, cap_s=5.0)
# Rows that are still locked when a process exits are sent again, so there is no need to wait for a stuck request.
_STOP_S_MAX: Final = 5.0


class _Accepted(msgspec.Struct):
    """One result of a batch. The relay has no use for the job itself."""

    status: int
    problem: dict[str, Any] | None = None

    def value(self) -> WheelschedError | None:
        return None if self.status < 300 else item_error(self.status, self.problem)


class _Batch(NamedTuple):
    last_id: int
    size: int
    created: int
    transient_error: WheelschedError | None


class Relay:
    """Creates the jobs that are in an outbox, and deletes their rows. Any number of relays may share a table.

    `wheelsched worker --outbox` runs one for you.

    Args:
        outbox: The outbox to read.
        client: The blocking client that creates the jobs. The default is `Client()`.
        poll_s: How long to wait after finding the table empty.
        batch_size: How many rows to send in one request, from 1 to 1,000.
    """

    def __init__(self, outbox: Outbox, client: Client | None = None, *, poll_s: float = 0.2, batch_size: int = 100) -> None:
        if not isinstance(outbox, Outbox):
            raise TypeError(f"outbox is a {type(outbox).__name__}, not an Outbox")
        if client is not None and not isinstance(client, Client):
            raise TypeError(f"client is a {type(client).__name__}; a relay needs the blocking Client")
        if not 1 <= batch_size <= BATCH_ITEMS_MAX:
            raise ValueError(f"batch_size {batch_size} is not between 1 and {BATCH_ITEMS_MAX}")
        if not poll_s > 0:
            raise ValueError(f"poll_s must be above 0, not {poll_s:g}")
        self._storage, self._table = outbox._storage, outbox.table
        self._calls = (client or Client())._noun._calls
        self._poll_s, self._batch_size = poll_s, batch_size
        self._stopping = threading.Event()

    def flush(self) -> int:
        """Relay every row that is not locked by another relay, and return how many jobs were created.

        Raises the error if the database or the server is unavailable. The remaining rows stay in the table.
        """
        with closing(self._storage):
            return self._flush()

    def run(self) -> None:
        """Relay rows until `stop` is called. Errors of the database or the server are logged and retried with backoff."""
        failures, rng = 0, Random()
        log.info("outbox_relay_started", table=self._table)
        with closing(self._storage):
            while not self._stopping.is_set():
                try:
                    self._flush()
                except Exception as error:
                    failures += 1
                    log.warning("outbox_relay_failed", table=self._table, error=f"{type(error).__name__}: {error}")
                    self._stopping.wait(_BACKOFF.wait_s(failures, rng, retry_after_s=getattr(error, "retry_after_s", None)))
                else:
                    failures = 0
                    self._stopping.wait(self._poll_s)

    def stop(self) -> None:
        """Make `run` return after its current batch. It is safe to call from any thread."""
        self._stopping.set()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Return a context manager that runs the relay in a background thread, for example during a web application's lifespan."""
        self._stopping = threading.Event()
        thread = threading.Thread(target=self.run, name="wheelsched outbox", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self.stop()
            thread.join(_STOP_S_MAX)

    def _flush(self) -> int:
        """Relay batches from the front of the table until it is empty, or holds only rows that have failed for the moment."""
        created, after_id, error = 0, 0, None
        while not self._stopping.is_set():
            batch = self._storage.transact(partial(self._relay_batch, after_id=after_id))
            if batch is None:
                break
            created += batch.created
            # Pass over only the rows that failed, so that they hold up no others. Otherwise look at the front again: a row may have
            # committed late, or have been skipped because of a lock or an earlier row with its job key.
            if batch.transient_error is not None:
                after_id, error = batch.last_id, batch.transient_error
            if error is not None and batch.size < self._batch_size:
                break  # the backlog is gone, so it is time to back off and return to the failed rows
        if error is not None:
            raise error
        return created

    def _relay_batch(self, rows: Rows, *, after_id: int) -> _Batch | None:
        pending = rows.lock_pending(after_id=after_id, limit=self._batch_size)
        if not pending:
            return None
        created, transient_error = [], None
        for row, error in zip(pending, self._send(pending), strict=True):
            if error is None:
                created.append(row.id)
            elif _is_permanent(error):
                text = f"{error.code}: {error.detail}".replace("\0", "\\0").encode(errors="backslashreplace")[:ERROR_BYTES_MAX]
                rows.reject(row.id, text.decode(errors="ignore"))
                log.error("outbox_row_rejected", table=self._table, row_id=row.id, code=error.code, error=error.detail)
            else:
                transient_error = error
        if created:
            rows.delete(created)
        return _Batch(pending[-1].id, len(pending), len(created), transient_error)

    def _send(self, rows: Sequence[PendingRow]) -> list[WheelschedError | None]:
        """Return the error of each row, or None if its job exists. Raise if the whole request failed for a reason that no row caused."""
        try:
            items = [finished(by_reference(self._calls, _encode_item(row))) for row in rows]
            return finished(self._calls.send_batch("/v1/jobs:batch", "jobs", items, _Accepted))
        except (InvalidRequest, PayloadTooLarge) as error:
            # One row can spoil a whole request, so find it by bisection.
            if len(rows) == 1:
                return [error]
            return self._send(rows[: len(rows) // 2]) + self._send(rows[len(rows) // 2 :])


def _encode_item(row: PendingRow) -> bytes:
    try:
        members = decode(row.body.encode(), dict[str, msgspec.Raw])
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidRequest(f"the row's body is not a JSON object: {error}") from error
    return encode_object({**members, "idempotency_key": row.idempotency_key})


def _is_permanent(error: WheelschedError) -> bool:
    if isinstance(error, QuotaExceeded):
        return error.quota == "max_due_per_minute"  # that minute stays full
    return 400 <= error.status < 500 and not isinstance(error, Unauthenticated)
