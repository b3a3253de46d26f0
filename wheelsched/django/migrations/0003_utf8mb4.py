"""Let the table hold any text on MySQL and MariaDB, where it has inherited the database's character set."""

from typing import Any

from django.db import migrations


def convert(_apps: Any, schema_editor: Any) -> None:
    if schema_editor.connection.vendor == "mysql":
        schema_editor.execute("ALTER TABLE wheelsched_outbox CONVERT TO CHARACTER SET utf8mb4")


class Migration(migrations.Migration):
    dependencies = (("wheelsched", "0002_leases"),)

    operations = (migrations.RunPython(convert, migrations.RunPython.noop, atomic=False, hints={"model_name": "outboxrow"}),)
