"""Runs Django's tasks in a project with a codec, or with `none`. Its settings need a process of their own."""

import asyncio
import sys
from importlib import import_module

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command

from tests.support.sealed import CODEC
from tests.support.vault import CARD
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
early = App()
django.setup()
call_command("migrate", verbosity=0)
app = conf.get_app()


@import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task
def echo(card):
    return card


@import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task
async def await_a_cancelled_helper():
    (helper := asyncio.create_task(asyncio.sleep(60))).cancel()
    await helper


for own, is_covered in ((early, has_codec), (App(), has_codec), (App("http://127.0.0.1:1", codec=None), False)):
    assert (CARD.encode() not in own.task("own")(print).new(CARD).payload_raw) == is_covered
    assert own._settings.job_logs == ("never" if is_covered else "failed")

with SyncTestNode(settings={"cluster": {"group_count": 1}}) as node:
    result = echo.enqueue(CARD)
    app.task("other")(lambda job: job.payload).create_on_commit(CARD)
    assert [end.result for end in node.work_off()] == [CARD, CARD]
    result = echo.get_result(result.id)
    assert (result.args, result.return_value) == ([CARD], CARD)
    for job in node.jobs():
        assert (CARD.encode() not in bytes(job.payload_raw) + bytes(job.result_raw)) == has_codec
    await_a_cancelled_helper.enqueue()
    assert [end.status for end in node.work_off()] == ["DEAD"]

try:
    worker._register_backends(App(codec=CODEC))
except ImproperlyConfigured as error:
    print(error)
