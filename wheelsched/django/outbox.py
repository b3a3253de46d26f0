"""The outbox table through Django's ORM."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any, TypeVar

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction
from django.db.models import Exists, OuterRef

from wheelsched.client import NewJob
from wheelsched.django.conf import get_outbox_databases
from wheelsched.outbox import Outbox, RejectedRow
from wheelsched.outbox.storage import LIMIT_IDLE_TRANSACTION, PendingRow, Rows, Storage

T = TypeVar("T")


def create_on_commit(*jobs: NewJob, using: str | None = None) -> None:
    """Create jobs if and only if the current transaction commits, by adding them to the outbox. Outside a transaction they commit at once.

    Args:
        jobs: The jobs, as from `task.new(payload)`.
        using: The alias of the database that has the transaction. The default is `default`.
    """
    alias = using or DEFAULT_DB_ALIAS
    if alias not in get_outbox_databases():
        raise ImproperlyConfigured(f"no worker relays the outbox of the database {alias!r}; add it to WHEELSCHED['OUTBOX_DATABASES']")
    model = _model()
    model.objects.using(alias).bulk_create([model(**row) for row in get_outbox(alias)._build_rows(jobs)], batch_size=1_000)


@functools.cache
def get_outbox(alias: str) -> Outbox:
    """Return the outbox in the database `alias`."""
    return Outbox(_DjangoStorage(alias))


def _model() -> Any:
    # Looked up late, so that an application's models.py may import this module.
    return apps.get_model("wheelsched", "OutboxRow")


class _DjangoStorage(Storage):
    def __init__(self, alias: str) -> None:
        self._alias = alias

    def transact(self, work: Callable[[Rows], T]) -> T:
        connection = connections[self._alias]
        try:
            # SQLite has no row locks, and an open transaction would block the application's writes during each request to the server.
            with transaction.atomic(using=self._alias) if connection.features.has_select_for_update else nullcontext():
                return work(_Rows(connection))
        except Error:
            self.close()
            raise

    def create_table(self) -> None:
        raise ImproperlyConfigured("Django manages the outbox table; run manage.py migrate")

    def close(self) -> None:
        if not connections[self._alias].in_atomic_block:
            connections[self._alias].close()


class _Rows:
    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._all = _model().objects.using(connection.alias)

    def lock_pending(self, *, after_id: int, limit: int) -> list[PendingRow]:
        pending = self._all.filter(error=None)
        earlier = pending.filter(ordering_key=OuterRef("ordering_key"), id__lt=OuterRef("id"))
        query = pending.filter(~Exists(earlier), id__gt=after_id).order_by("id")
        query = query.select_for_update(skip_locked=self._connection.features.has_select_for_update_skip_locked)
        rows = [PendingRow(*row) for row in query.values_list(*PendingRow._fields)[:limit]]
        if rows and self._connection.vendor == "postgresql":
            with self._connection.cursor() as cursor:
                cursor.execute(LIMIT_IDLE_TRANSACTION)
        return rows

    def delete(self, ids: Sequence[int]) -> None:
        self._all.filter(id__in=ids).delete()

    def reject(self, row_id: int, error: str) -> None:
        self._all.filter(id=row_id).update(error=error)

    def list_rejected(self, limit: int) -> list[RejectedRow]:
        return [RejectedRow(*row) for row in self._all.exclude(error=None).order_by("id").values_list("id", "body", "error")[:limit]]

    def clear_errors(self, ids: Sequence[int] | None) -> int:
        rejected = self._all.exclude(error=None)
        return int((rejected if ids is None else rejected.filter(id__in=ids)).update(error=None))
