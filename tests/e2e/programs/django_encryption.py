"""Runs Django's tasks in a project that encrypts with a `codec` or with `hooks`. Its settings need a process of their own."""

import sys
from importlib import import_module

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command

from tests.support.sealed import CODEC
from tests.support.vault import CARD, encrypting
from wheelsched.django import conf, worker
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App

has_codec = sys.argv[1] == "codec"
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["wheelsched.django"],
    TASKS={"default": {"BACKEND": "wheelsched.django.Backend"}},
    WHEELSCHED={"CODEC": CODEC} if has_codec else {},
)
django.setup()
call_command("migrate", verbosity=0)
app = conf.get_app() if has_codec else encrypting(conf.get_app())


@import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task
def echo(card):
    return card


with SyncTestNode(settings={"cluster": {"group_count": 1}}) as node:
    result = echo.enqueue(CARD)
    app.task("other")(lambda job: job.payload).create_on_commit(CARD)
    assert [end.result for end in node.work_off()] == [CARD, CARD]
    result = echo.get_result(result.id)
    assert (result.args, result.return_value) == ([CARD], CARD)
    for job in node.jobs():
        assert CARD.encode() not in bytes(job.payload_raw) + (bytes(job.result_raw) if has_codec else b"")

try:
    worker._register_backends(App(codec=CODEC))
except ImproperlyConfigured as error:
    print(error)
