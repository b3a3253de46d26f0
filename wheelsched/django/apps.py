"""The Django application's configuration."""

from __future__ import annotations

from django.apps import AppConfig
from django.db import transaction

from wheelsched.client.transport import urls_of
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
            default_codec.set_for([*urls_of(read_settings().get("URL")), *urls_of(None)], codec)
        task.add_to_transaction, task.call_on_commit = create_on_commit, transaction.on_commit
