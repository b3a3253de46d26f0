"""The Django application's configuration."""

from __future__ import annotations

from django.apps import AppConfig
from django.core import checks

from wheelsched.django.checks import check_backends
from wheelsched.django.conf import install_defaults
from wheelsched.django.outbox import create_on_commit
from wheelsched.django.sqlite import use_immediate_transactions
from wheelsched.django.transactions import call_on_commit, reject_transaction, watch_commit_callbacks
from wheelsched.worker.tasks import task


class WheelschedConfig(AppConfig):
    name = "wheelsched.django"
    label = "wheelsched"
    verbose_name = "wheelsched"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        install_defaults()  # This also reports a misspelled key when the project starts.
        use_immediate_transactions()
        watch_commit_callbacks()
        checks.register(check_backends)
        task.add_to_transaction, task.call_on_commit = create_on_commit, call_on_commit
        task.reject_transaction = reject_transaction
