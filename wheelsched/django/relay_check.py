"""Keeps a worker from starting if it would leave Django's tasks in the outbox, in a project that has not chosen the outbox itself."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import closing
from typing import Any, Final

from django.db import Error, connections

from wheelsched.client import Client
from wheelsched.core.errors import Forbidden, WheelschedError
from wheelsched.django.checks import find_missing_outbox
from wheelsched.django.conf import get_outbox_databases
from wheelsched.django.outbox import get_outbox
from wheelsched.outbox import Outbox
from wheelsched.outbox.storage import PendingRow
from wheelsched.worker.options import UsageError

_NO_ROW: Final = PendingRow(-1, "", None, "")
_NO_KEY: Final = "wheelsched.relay-check"


def check_relays(backends: Iterable[Any], outboxes: Sequence[Outbox], client: Client) -> None:
    """Raise `UsageError` if the worker, which relays `outboxes`, cannot relay the tasks of a backend without the option `outbox`.

    An unreachable database or node is no reason, because the relay waits for those.
    """
    for backend in backends:
        if "outbox" in backend.options:
            continue
        if (problem := find_missing_outbox(backend)) is not None:
            raise UsageError(problem)
        if (problem := _find_table_problem(outboxes) or _find_token_problem(client, backend.wheelsched_queues)) is not None:
            raise UsageError(
                f"the tasks of TASKS[{backend.alias!r}] go through the outbox, which this worker cannot relay: {problem}. "
                "If another worker relays it, add 'outbox': True to the backend's OPTIONS"
            )


def _find_table_problem(outboxes: Sequence[Outbox]) -> str | None:
    for alias in get_outbox_databases():
        if (outbox := get_outbox(alias)) not in outboxes:
            return "run manage.py wheelsched worker without --no-outbox"
        with closing(outbox._storage):
            try:
                connections[alias].ensure_connection()
            except Error:
                continue
            try:
                outbox._transact(lambda rows: rows.delete([_NO_ROW]))
            except Error as error:
                return f"its table in the database {alias!r} is unusable ({str(error).splitlines()[0]}); run manage.py migrate"
    return None


def _find_token_problem(client: Client, queues: Sequence[str]) -> str | None:
    for queue in queues:
        try:
            client.jobs.cancel_by_key(queue, _NO_KEY)  # This needs the same rights as creating a job, and changes nothing.
        except Forbidden as error:
            return f"its token needs the scope produce for the queue {queue!r} ({error.detail})"
        except WheelschedError:
            break
    return None
