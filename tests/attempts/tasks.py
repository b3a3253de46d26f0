"""The table's handler as a task of Django's Tasks API. It also records what `task_finished` says."""

from importlib import import_module
from pathlib import Path

import django

from tests.attempts import handlers
from wheelsched.worker import current_job

API = "django.tasks" if django.VERSION >= (6,) else "django_tasks"


@import_module(API).task(queue_name="cells")
def play(cell):
    return handlers.play(current_job(), cell)


def record_signal(task_result, **_):
    Path(task_result.args[0]["path"] + ".signal").write_text(task_result.status)


import_module(f"{API}.signals").task_finished.connect(record_signal)
