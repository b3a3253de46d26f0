"""The outbox table through Django's ORM."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import timedelta
from typing import Any, Final, TypeVar

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, OperationalError, ProgrammingError, connections, transaction
from django.db.models import F, Q
from django.db.models.lookups import IsNull
from django.utils import timezone

from wheelsched.client import NewJob
from wheelsched.django.conf import get_outbox_databases
from wheelsched.django.transactions import choose_database
from wheelsched.outbox import Outbox, RejectedRow
from wheelsched.outbox.storage import DEFAULT_TABLE, TUNE_POSTGRESQL, Lease, ListedRow, NewRow, PendingRow, Rows, Storage, split_inserts

T = TypeVar("T")

# At a higher isolation level, InnoDB also locks the gap at the end of the table, which blocks the application's inserts.
_FIRST_STATEMENTS: Final = {"postgresql": TUNE_POSTGRESQL, "mysql": "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"}
_UNDEFINED_TABLE: Final = "42P01"


def create_on_commit(*jobs: NewJob, using: str | None = None) -> None:
    """Create jobs if and only if the current transaction commits, by adding them to the outbox. Outside a transaction they commit at once.

    Args:
        jobs: The jobs, as from `task.new(payload)`.
        using: The alias of the database that has the transaction. By default it is found among `OUTBOX_DATABASES`.
    """
    alias = using or choose_database(preferred=DEFAULT_DB_ALIAS)
    if alias not in get_outbox_databases():
        raise ImproperlyConfigured(f"no worker relays the outbox of the database {alias!r}; add it to WHEELSCHED['OUTBOX_DATABASES']")
    if rows := get_outbox(alias)._build_rows(jobs):
        _insert(alias, rows)


def _insert(alias: str, rows: Sequence[NewRow]) -> None:
    """Insert `rows` with plain SQL. The ORM would name every column of the model, and so fail until the latest migration has run."""
    connection = connections[alias]
    now = connection.ops.adapt_datetimefield_value(timezone.now())
    start = f"INSERT INTO {connection.ops.quote_name(DEFAULT_TABLE)} (idempotency_key, ordering_key, body, created_at) VALUES "
    with transaction.atomic(using=alias, savepoint=False), connection.cursor() as cursor:
        try:
            for group in split_inserts(rows):
                values = [value for row in group for value in (row["idempotency_key"], row["ordering_key"], row["body"], now)]
                cursor.execute(start + ", ".join(["(%s, %s, %s, %s)"] * len(group)), values)
            return
        except (OperationalError, ProgrammingError) as error:
            if not _lacks_table(connection, error):
                raise
            kind = type(error)
    # Inside the block, this would mark the transaction as broken, and a migration on SQLite would report only that.
    raise kind(
        f"the database {alias!r} has no table {DEFAULT_TABLE}; run manage.py migrate, "
        "and add ('wheelsched', '0003_utf8mb4') to the dependencies of any migration that enqueues"
    )


def _lacks_table(connection: Any, error: Error) -> bool:
    if connection.vendor == "postgresql":  # It runs no further query in a failed transaction.
        return _UNDEFINED_TABLE in (getattr(error.__cause__, "sqlstate", None), getattr(error.__cause__, "pgcode", None))
    return DEFAULT_TABLE not in connection.introspection.table_names()


@functools.cache
def get_outbox(alias: str) -> Outbox:
    """Return the outbox in the database `alias`."""
    return Outbox(_DjangoStorage(alias))


def count_waiting(alias: str, *, longer_than_s: float) -> int:
    """Return how many rows in the database `alias` have waited that long for a relay. Rejected rows do not count."""
    before = timezone.now() - timedelta(seconds=longer_than_s)
    return int(_model().objects.using(alias).filter(error=None, created_at__lt=before).count())


def _model() -> Any:
    # Looked up late, so that an application's models.py may import this module.
    return apps.get_model("wheelsched", "OutboxRow")


class _DjangoStorage(Storage):
    def __init__(self, alias: str) -> None:
        self._alias = alias

    def transact(self, work: Callable[[Rows], T]) -> T:
        connection = connections[self._alias]
        try:
            is_nested = connection.in_atomic_block  # as in a TestCase, whose transaction must keep its settings
            if not is_nested and not connection.get_autocommit():
                connection.set_autocommit(True)  # With the setting `AUTOCOMMIT` off, `atomic` would only make a savepoint.
            # On SQLite each statement commits by itself, so that an idle relay never takes the write lock.
            with transaction.atomic(using=self._alias) if connection.features.has_select_for_update else nullcontext():
                if not is_nested and (statement := _FIRST_STATEMENTS.get(connection.vendor)):
                    with connection.cursor() as cursor:
                        cursor.execute(statement)
                return work(_Rows(connection))
        except Error:
            self.close()
            raise

    def create_table(self) -> None:
        raise ImproperlyConfigured("Django manages the outbox table; run manage.py migrate")

    def close(self) -> None:
        if not connections[self._alias].in_atomic_block:
            connections[self._alias].close()


class _IsRarelyNull(IsNull):
    """`IS NULL` with a hint, without which SQLite scans the whole table if its statistics say that most rows have the same key.

    It is a lookup because Django 6.1 appends `= 1` to a function in a filter, and SQLite then ignores the index.
    """

    def as_sqlite(self, compiler: Any, connection: Any) -> tuple[str, Any]:
        sql, parameters = self.as_sql(compiler, connection)
        return f"unlikely({sql})", parameters


class _Rows:
    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._all = _model().objects.using(connection.alias)

    def column_names(self) -> list[str]:
        with self._connection.cursor() as cursor:
            cursor.execute(f"SELECT * FROM {self._connection.ops.quote_name(DEFAULT_TABLE)} WHERE 1 = 0")
            return [column[0] for column in cursor.description]

    def list_unkeyed(self, columns: Sequence[str], after_id: int | None, limit: int) -> list[ListedRow]:
        is_unkeyed = _IsRarelyNull(F("ordering_key"), True)
        query = self._all.filter(is_unkeyed, error=None, **({} if after_id is None else {"id__gt": after_id}))
        # MySQL sorts the rows if the order names a column that is NULL. PostgreSQL avoids the index unless it does.
        query = query.order_by("id") if self._connection.vendor == "mysql" else query.order_by("ordering_key", "id")
        return [ListedRow(*row) for row in query.values_list(*columns)[:limit]]

    def list_keyed(self, columns: Sequence[str], after_key: str, limit: int) -> list[ListedRow]:
        query = self._all.filter(error=None, ordering_key__gt=after_key).order_by("ordering_key", "id")
        return [ListedRow(*row) for row in query.values_list(*columns)[:limit]]

    def lock(self, ids: Sequence[int]) -> Sequence[int]:
        if not self._connection.features.has_select_for_update_skip_locked:
            return ids
        return list(self._all.filter(id__in=ids).select_for_update(skip_locked=True).values_list("id", flat=True))

    def lease(self, ids: Sequence[int], lease: Lease) -> None:
        is_free = Q(leased_until_us=None) | Q(leased_until_us__lte=lease.now_us) | Q(leased_until_us__gt=lease.horizon_us)
        self._all.filter(is_free, id__in=ids).update(leased_until_us=lease.until_us)

    def read(self, ids: Sequence[int], lease: Lease | None) -> list[PendingRow]:
        query = self._all.filter(id__in=ids, error=None, **({} if lease is None else {"leased_until_us": lease.until_us}))
        return [PendingRow(*row) for row in query.values_list(*PendingRow._fields)]

    def release(self, ids: Sequence[int], lease: Lease) -> None:
        self._all.filter(id__in=ids, leased_until_us=lease.until_us).update(leased_until_us=None)

    def delete(self, rows: Sequence[PendingRow]) -> None:
        # Given many ids, MySQL may scan a small table, and wait there for rows that the application has not committed yet.
        for group in ([row] for row in rows) if self._connection.vendor == "mysql" else [rows]:
            # If the project listens for deletions, `delete` would load whole rows and then delete them by id alone.
            self._matching(group)._raw_delete(self._connection.alias)

    def reject(self, row: PendingRow, error: str) -> None:
        self._matching([row]).update(error=error)

    def _matching(self, rows: Sequence[PendingRow]) -> Any:
        return self._all.filter(id__in=[row.id for row in rows], idempotency_key__in=[row.idempotency_key for row in rows])

    def list_rejected(self, limit: int) -> list[RejectedRow]:
        return [RejectedRow(*row) for row in self._all.exclude(error=None).order_by("id").values_list("id", "body", "error")[:limit]]

    def clear_errors(self, ids: Sequence[int] | None) -> int:
        rejected = self._all.exclude(error=None)
        return int((rejected if ids is None else rejected.filter(id__in=ids)).update(error=None))
