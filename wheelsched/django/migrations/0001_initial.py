"""Create the outbox table."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("idempotency_key", models.CharField(max_length=255)),
                ("ordering_key", models.CharField(max_length=32, null=True)),
                ("body", models.TextField()),
                ("error", models.TextField(null=True)),
                ("created_at", models.DateTimeField(auto_now_add=True)),
            ],
            options={
                "db_table": "wheelsched_outbox",
                "indexes": [models.Index(fields=["ordering_key", "id"], name="wheelsched_outbox_order")],
            },
        ),
    )
