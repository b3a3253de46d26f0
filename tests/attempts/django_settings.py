"""A Django project whose only task is in `tasks.py`."""

from tests.attempts import handlers

INSTALLED_APPS = ["wheelsched.django", "tests.attempts"]
WHEELSCHED = {name.upper(): value for name, value in handlers.SETTINGS.items()}
OPTIONS = {"retry": {"max_attempts": 6}, "outbox": False}
TASKS = {"default": {"BACKEND": "wheelsched.django.Backend", "QUEUES": handlers.QUEUES, "OPTIONS": OPTIONS}}
