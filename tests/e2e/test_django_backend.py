"""The backend for Django's Tasks API: its option `outbox`, its errors and checks, and the versions of django-tasks."""

import shutil
from pathlib import Path

import pytest

from tests.e2e.test_django_worker import append
from tests.e2e.test_examples import DJANGO_PYTHON, Project, wait_finished
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

TWO_DATABASES = """
DATABASES["orders"] = DATABASES["default"] | {"NAME": "orders.sqlite3"}
WHEELSCHED["OUTBOX_DATABASES"] = ["default", "orders"]
"""
# On Django 6, this also makes the package, instead of `django.tasks`, supply the backend's classes.
UNUSUAL_SETTINGS = """
from cryptography.fernet import Fernet
from wheelsched.client import Codec

key = Fernet(b"A" * 43 + b"=")
WHEELSCHED["CODEC"] = Codec(key.encrypt, key.decrypt)
USE_TZ, TIME_ZONE = False, "Asia/Tokyo"
INSTALLED_APPS += ["django_tasks"]
"""


@pytest.fixture
def project(tmp_path):
    return Project("django_shop", tmp_path, DJANGO_PYTHON, WHEELSCHED_URL="http://127.0.0.1:1")


@pytest.mark.parametrize("settings", ["", UNUSUAL_SETTINGS], ids=["usual", "with a codec and naive times"])
def test_the_backend_passes_its_checks(project, settings):
    append(project, "config/settings.py", TWO_DATABASES + settings)
    checks = shutil.copy(Path(__file__).with_name("programs") / "django_backend_checks.py", project.folder / "shop/test_backend.py")
    assert f"Ran {Path(checks).read_text().count('def test_')} tests" in project.run("manage.py", "test", "shop.test_backend")


def test_the_check_warns_in_a_project_that_has_not_imported_the_tasks_api(project):
    (project.folder / "shop/tasks.py").unlink()
    (project.folder / "shop/views.py").write_text("urlpatterns = []")
    append(project, "config/settings.py", "TASKS['default']['QUEUES'] = []\n")
    assert "(wheelsched.W001) TASKS['default'] must list its QUEUES" in project.run("manage.py", "check")


def test_a_worker_runs_a_task_once_and_records_its_result(project, node):
    """`.ci/lowest-libraries` repeats this on Django 5.2, also with django-tasks 0.9 and 0.10."""
    project.environment["WHEELSCHED_URL"] = node.url
    append(project, "config/settings.py", "INSTALLED_APPS += ['django_tasks']\n")
    assert "no issues" in project.run("manage.py", "check")
    project.run("manage.py", "migrate")
    project.run("manage.py", "shell", "-c", "from shop.tasks import *; open('id', 'w').write(count_orders.enqueue('').id)")
    with project.worker("manage.py", "wheelsched", "worker", "--noreload"), Client(node.url) as client:
        assert [(job.status, job.attempt) for job in wait_finished(client, "default", 1)] == [("SUCCEEDED", 1)]
    read = "from shop.tasks import *; result = count_orders.get_result(open('id').read()); print(result.is_finished, result.return_value)"
    assert "True 0" in project.run("manage.py", "shell", "-c", read)


def test_a_version_of_the_package_that_cannot_work_is_named(project):
    append(project, "config/settings.py", "import django_tasks\ndjango_tasks.__version__ = '0.11.0'\nINSTALLED_APPS += ['django_tasks']\n")
    assert "cannot use django-tasks 0.11.0" in project.run("manage.py", "wheelsched", "worker", "--noreload", exit_code=2)


def test_an_option_that_a_subclass_adds_reaches_the_handler(project):
    (project.folder / "shop/backend.py").write_text(
        "from wheelsched.django import backend\n"
        "class Backend(backend.Backend):\n"
        "    def __init__(self, alias, params):\n"
        "        super().__init__(alias, params)\n"
        "        self.options = {**self.options, 'soft_timeout_s': 7}\n"
    )
    append(project, "config/settings.py", "TASKS['default']['BACKEND'] = 'shop.backend.Backend'\n")
    program = "from wheelsched.django.worker import app; print(app.tasks['default'].soft_timeout_s)"
    assert project.run("manage.py", "shell", "-v0", "-c", program) == "7\n"


def test_a_worker_that_cannot_relay_does_not_start_unless_the_option_is_given(project, make_node, tmp_path):
    (tmp_path / "token").write_text(admin_token := "wst_" + "a" * 43)
    node = make_node(settings={"auth.mode": "token", "auth.admin_token_file": tmp_path / "token"})
    with Client(node.start(), token=admin_token) as admin:
        token = str.__str__(admin.tokens.create("worker", scopes=["work"], tenant="default").token)
    project.environment |= {"WHEELSCHED_URL": node.url, "WHEELSCHED_TOKEN": token}
    worker = ("manage.py", "wheelsched", "worker", "--noreload", "--schedules", "skip")
    assert "run manage.py migrate" in project.run(*worker, exit_code=2)
    project.run("manage.py", "migrate")
    assert "without --no-outbox" in project.run(*worker, "--no-outbox", exit_code=2)
    assert "needs the scope produce for the queue 'default'" in project.run(*worker, exit_code=2)
    append(project, "config/settings.py", "DATABASES = {}\n")
    assert "Without a database, add 'outbox': False" in project.run(*worker, exit_code=2)
    append(project, "config/settings.py", "TASKS['default']['OPTIONS'] = {'outbox': False}\n")
    with project.worker(*worker):
        assert "outbox_relay" not in project.log
