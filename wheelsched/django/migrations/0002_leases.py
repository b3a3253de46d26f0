"""Add the relay's lease, and let the database fill in `created_at` for rows that a trigger inserts."""

from django.db import migrations, models
from django.db.models.functions import Now


class Migration(migrations.Migration):
    dependencies = (("wheelsched", "0001_initial"),)

    operations = (
        migrations.AddField(model_name="outboxrow", name="leased_until_us", field=models.BigIntegerField(null=True)),
        migrations.AlterField(model_name="outboxrow", name="created_at", field=models.DateTimeField(db_default=Now())),
    )
