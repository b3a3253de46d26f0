"""The Django application's configuration."""

from __future__ import annotations

import os

from django.apps import AppConfig
from django.core import checks
from django.db import transaction

from wheelsched.client.transport import urls_of
from wheelsched.django.checks import check_backends
from wheelsched.django.conf import read_settings
from wheelsched.django.outbox import create_on_commit
from wheelsched.worker import default_codec
from wheelsched.worker.tasks import task


class WheelschedConfig(AppConfig):
    name = "wheelsched.django"
    label = "wheelsched"
    verbose_name = "wheelsched"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        read_settings()  # reports a misspelled key when the project starts
        if (codec := read_settings().get("CODEC")) is not None:
            # If `WHEELSCHED_URL` differs from the setting, it may name another cluster, whose workers lack this codec.
            unconfigured = () if os.environ.get("WHEELSCHED_URL") else urls_of(None)
            default_codec.set_for([*urls_of(read_settings().get("URL")), *unconfigured], codec)
        checks.register(check_backends)
        task.add_to_transaction, task.call_on_commit = create_on_commit, transaction.on_commit
