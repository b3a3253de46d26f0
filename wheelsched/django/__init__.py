"""wheelsched for Django. Add `"wheelsched.django"` to `INSTALLED_APPS`, and see docs/guides/django.md.

    from wheelsched.django import app

    @app.task("shipping")
    def ship(job: Job) -> None: ...

    ship.create_on_commit({"order": order.pk})      # through the outbox, in the current transaction

    python manage.py wheelsched worker

`app` is the project's `App`, and `client` its blocking `Client`. Both are built from the setting `WHEELSCHED`. `Backend` is a backend for
Django's Tasks API.

Read `conf.py` first, then `worker.py`, which finds the tasks, and `outbox.py`. Django imports this package before its models can be used,
so the names here are loaded on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from wheelsched.client import Client
    from wheelsched.django.backend import Backend
    from wheelsched.django.outbox import create_on_commit
    from wheelsched.worker import App

    app: App
    client: Client

__all__ = ["Backend", "app", "client", "create_on_commit"]


def __getattr__(name: str) -> Any:
    if name == "app":
        from wheelsched.django.conf import get_app

        return get_app()
    if name == "client":
        from wheelsched.django.conf import get_client

        return get_client()
    if name == "Backend":
        from wheelsched.django.backend import Backend

        return Backend
    if name == "create_on_commit":
        from wheelsched.django.outbox import create_on_commit

        return create_on_commit
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
