"""Describe what a release leaves in its users' systems: the outbox table, Django's settings and commands, and the Helm chart's values."""

import json
import re
import subprocess
import sys
from pathlib import Path

import sqlalchemy
import yaml

from wheelsched.outbox.sqlalchemy import define_table

CHART = Path(__file__).resolve().parents[2] / "conf/helm/wheelsched"

# Django can be configured only once in a process, so this runs in a child.
DJANGO = """
import argparse, inspect, json, sys
import django
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(INSTALLED_APPS=["wheelsched.django"], DATABASES={"default": database})
django.setup()
from django.core.management import call_command, load_command_class
from django.db import connection
from django.db.migrations.loader import MigrationLoader
import wheelsched.django
from wheelsched.django.conf import _KEYS
from wheelsched.django.models import OutboxRow

call_command("migrate", verbosity=0)
found = {f"name {name}": "" for name in wheelsched.django.__all__} | {f"setting {key}": "" for key in sorted(_KEYS)}
found["name create_on_commit"] = " ".join(inspect.signature(wheelsched.django.create_on_commit).parameters)
with connection.cursor() as cursor:
    for column in connection.introspection.get_table_description(cursor, OutboxRow._meta.db_table):
        found[f"column {OutboxRow._meta.db_table}.{column.name}"] = column.type_code.lower() + (" null" if column.null_ok else "")
found |= {f"migration {app}.{name}": "" for app, name in sorted(MigrationLoader(connection).disk_migrations)}
parser = load_command_class("wheelsched.django", "wheelsched").create_parser("manage.py", "wheelsched")
(commands,) = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
for name, command in commands.choices.items():
    found[f"command {name}"] = " ".join(flag for action in command._actions for flag in action.option_strings)
json.dump(found, sys.stdout)
"""


def describe_deployed():
    return {"outbox": describe_outbox_table(), "django": describe_django(), "chart": describe_chart()}


def describe_outbox_table():
    table = define_table("outbox", sqlalchemy.MetaData())
    return {column.name: str(column.type).lower() + (" null" if column.nullable else "") for column in table.columns}


def describe_django():
    return json.loads(subprocess.run([sys.executable, "-c", DJANGO], check=True, stdout=subprocess.PIPE).stdout)


def describe_chart():
    """Write the type of each value. The options of a worker have no defaults, so they are read from the example in the comments."""

    def walk(value, path):
        if isinstance(value, dict) and value:
            for name, inner in value.items():
                yield from walk(inner, (*path, name))
        else:
            yield ".".join(path), type(value).__name__

    text = (CHART / "values.yaml").read_text()
    example = yaml.safe_load("\n".join(re.findall(r"^#(   .*)", text, re.M)))
    (worker,) = example.values()
    return dict(walk(yaml.safe_load(text), ())) | dict(walk(worker, ("workers", "*")))
