"""The outbox table as a Django model. `wheelsched.outbox` explains how it is used."""

from __future__ import annotations

from django.db import models
from django.db.models.functions import Now


class OutboxRow(models.Model):
    """A job that waits to be relayed, or that the server rejected with `error`."""

    idempotency_key = models.CharField(max_length=255)
    ordering_key = models.CharField(max_length=32, null=True)
    body = models.TextField()
    error = models.TextField(null=True)
    created_at = models.DateTimeField(db_default=Now())
    leased_until_us = models.BigIntegerField(null=True)

    class Meta:
        db_table = "wheelsched_outbox"
        indexes = (models.Index(fields=["ordering_key", "id"], name="wheelsched_outbox_order"),)

    def __str__(self) -> str:
        return f"outbox row {self.pk}"
