"""Django's tasks on a real worker, through a database restart and with large encrypted values."""

import pytest
from http_calls import wait_until

from tests.e2e.test_examples import DJANGO_PYTHON, PATIENCE_S, Project, django_on, wait_finished
from tests.harness.postgres import postgres_server
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

WORKER = ("manage.py", "wheelsched", "worker", "--noreload")
QUERYING_TASKS = """
import pathlib, time

@task
def count():
    return Order.objects.count()

@task
async def count_async():
    return await Order.objects.acount()

@task
def hold_a_connection():
    Order.objects.count()
    (held := pathlib.Path("held")).touch()
    while held.exists():
        time.sleep(0.02)
"""
POOL = {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": {"min_size": 11}}}


def append(project, file, text):
    with (project.folder / file).open("a") as opened:
        opened.write(text)


@pytest.mark.parametrize(
    ("database", "in_processes"),
    [
        pytest.param(POOL, False, id="pool"),
        pytest.param(POOL, True, id="pool in processes", marks=pytest.mark.soak),
        pytest.param(POOL | {"CONN_HEALTH_CHECKS": True}, False, id="pool with health checks", marks=pytest.mark.soak),
        pytest.param({}, False, id="persistent connections", marks=pytest.mark.soak),
    ],
)
def test_no_task_gets_a_connection_that_a_database_restart_has_broken(tmp_path, node, database, in_processes):
    def enqueue(*tasks):
        project.run("manage.py", "shell", "-c", "from shop.tasks import *;" + ";".join(f"{task}.enqueue()" for task in tasks))

    def check_succeeded(count):
        assert [(job.status, job.attempt) for job in wait_finished(client, "default", count)] == [("SUCCEEDED", 1)] * count

    with postgres_server() as postgres, Client(node.url) as client:
        project = django_on(postgres, tmp_path)
        project.environment["WHEELSCHED_URL"] = node.url
        append(project, "config/settings.py", f"DATABASES['default'] |= {database}\n")
        append(project, "config/settings.py", f"TASKS['default']['OPTIONS'] = {{'processes': {in_processes}, 'outbox': False}}\n")
        append(project, "shop/tasks.py", QUERYING_TASKS)
        project.run("manage.py", "migrate")
        with project.worker(*WORKER, "--no-outbox", "--slots", "3"):
            enqueue("hold_a_connection", *["count", "count_async"] * 3)
            check_succeeded(6)
            wait_until((project.folder / "held").exists, timeout_s=PATIENCE_S)
            postgres.restart()
            enqueue("count")  # This one finds only broken connections.
            check_succeeded(7)
            (project.folder / "held").unlink()  # One more broken connection joins the new ones.
            check_succeeded(8)
            enqueue(*["count", "count_async"] * 6)
            check_succeeded(20)


CODEC = """
from cryptography.fernet import Fernet
from wheelsched.client import Codec

key = Fernet(b"A" * 43 + b"=")
WHEELSCHED = {"CODEC": Codec(key.encrypt, key.decrypt), "APP": "shop.tasks:own"}
"""
LARGE_TASKS = """
from wheelsched.worker import App, Retry

own = App()

def export(job):
    text = job.step_blocking("export", lambda: str(job.attempt) * job.payload)
    if job.attempt == 1:
        raise Retry(after_s=0)
    return text

exports = [own.task("thread")(export), own.task("process", processes=True)(export)]
"""
RUN_EXPORTS = """
from shop.tasks import exports
for export in exports:
    for size in (45_000, 65_000):
        assert export.wait_blocking(export.create_blocking(size), timeout_s=120) == "1" * size
        print("exported")
"""


def test_a_step_and_a_result_that_fit_as_plain_text_also_fit_with_the_projects_codec(tmp_path, node):
    project = Project("django_shop", tmp_path, DJANGO_PYTHON, WHEELSCHED_URL=node.url)
    append(project, "config/settings.py", CODEC)
    append(project, "shop/tasks.py", LARGE_TASKS)
    project.run("manage.py", "migrate")
    with project.worker(*WORKER):
        assert project.run("manage.py", "shell", "-c", RUN_EXPORTS).count("exported") == 4
