"""A stock Wagtail site on our Django backend, without any options. `.ci/wagtail` installs Wagtail and runs this file.

Wagtail enqueues from `post_save`, to update its search index. A task that runs before the commit either fails or indexes an old title.
"""

import json
import os
import re
import signal
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from http_calls import wait_until

from tests.e2e.conftest import make_node, node
from tests.e2e.test_examples import PATIENCE_S, Project, postgres, wait_finished
from tests.harness.pages import ROOT
from wheelsched.client import Client

__all__ = ["make_node", "node", "postgres"]

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(900)]

COUNT = 20
SETTINGS = """
from .base import INSTALLED_APPS

INSTALLED_APPS += ["django.contrib.postgres", "wheelsched.django"]
DATABASES = {{"default": {database!r}}}
TASKS = {{"default": {{"BACKEND": "wheelsched.django.Backend"}}}}
"""


class Site(Project):
    """The project that `wagtail start` creates, with only its settings changed."""

    def __init__(self, folder, url, database):
        self.folder, self._python, self._log = folder / "site", os.environ["WAGTAIL_PYTHON"], folder / "worker.log"
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PG", "WHEELSCHED_", "DJANGO_"))}
        self.environment = inherited | {"WHEELSCHED_URL": url, "PYTHONPATH": f"{self.folder}{os.pathsep}{ROOT}"}
        self.folder.mkdir()
        self.run("-m", "wagtail.bin.wagtail", "start", "cms", ".")
        (self.folder / "cms/settings/local.py").write_text(SETTINGS.format(database=database))
        self.environment["DJANGO_SETTINGS_MODULE"] = "cms.settings.dev"
        self.run("manage.py", "migrate")

    def edit(self, action, *titles, exit_code=0):
        """Let the editor act on each title, and return the ids of the tasks that this has enqueued."""
        printed = self.run(str(Path(__file__).with_name("wagtail_editor.py")), action, *titles, exit_code=exit_code)
        ids = re.findall(r"^enqueued (\S+)", printed, re.MULTILINE)
        assert ids, printed
        return ids

    def search(self, *words):
        """Return the titles that the site's search finds for each word."""
        printed = self.run(str(Path(__file__).with_name("wagtail_editor.py")), "search", *words)
        return dict(map(json.loads, re.findall(r"^found (.*)", printed, re.MULTILINE)))


@pytest.mark.parametrize("atomic_requests", [False, True])
def test_each_committed_task_runs_once_and_no_page_is_stale(tmp_path, postgres, node, atomic_requests):
    def check_tasks():
        jobs = wait_finished(client, "default", len(committed))
        assert [job.last_error for job in jobs if (job.status, job.attempt) != ("SUCCEEDED", 1)] == []
        assert sorted(job.labels["django.result_id"] for job in client.jobs.iterate()) == sorted(committed)

    old, new, images = ([f"{word}{number}" for number in range(COUNT)] for word in ("old", "new", "image"))
    database = {"ENGINE": "django.db.backends.postgresql", "HOST": str(postgres.directory), "USER": "tests", "PORT": 5432}
    site = Site(tmp_path, node.url, database | {"NAME": postgres.create_database(), "ATOMIC_REQUESTS": atomic_requests})
    node.command = (*node.command[:-1], str(urlsplit(node.url).port))  # It must restart on the same port.

    with site.worker("manage.py", "wheelsched", "worker", "--noreload"), Client(node.url) as client:
        committed = site.edit("publish", *old)
        check_tasks()
        assert site.search(*old) == {title: [title] for title in old}

        site.edit("publish_and_fail", "doomed")
        committed += site.edit("retitle", *new) + site.edit("upload", *images)
        committed += site.edit("publish_and_die", "killed", exit_code=-signal.SIGKILL)
        check_tasks()

        node.kill()
        committed += site.edit("publish", "offline")
        wait_until(lambda: "outbox_relay_failed" in site.log, timeout_s=PATIENCE_S)
        node.start()
        check_tasks()

    present = [*new, *images, "killed", "offline"]
    assert site.search(*old, "doomed", *present) == {title: [] for title in (*old, "doomed")} | {title: [title] for title in present}
