"""Tasks that a library enqueues from `post_save`, on PostgreSQL with a real node and worker.

`tests/release/check_wagtail.py` takes the same steps with a real application.
"""

import signal

import pytest

from tests.e2e.test_django_worker import append
from tests.e2e.test_examples import DJANGO_PYTHON, Project, django_on, postgres, wait_finished
from wheelsched.client import Client

__all__ = ["postgres"]

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

WORKER = ("manage.py", "wheelsched", "worker", "--noreload")
LIBRARY = """
from django.db.models.signals import post_save

@task
def index(pk):
    return Order.objects.get(pk=pk).email

def enqueue_index(instance, **_):
    instance.result = index.enqueue(instance.pk)

post_save.connect(enqueue_index, sender=Order)
"""
VIEW = """
import os, signal
from wheelsched.django.outbox import get_outbox
from wheelsched.outbox import Relay
from concurrent.futures import ThreadPoolExecutor

def save(request, email):
    with transaction.atomic():
        if email == "killed":
            transaction.on_commit(lambda: os.kill(os.getpid(), signal.SIGKILL))
        order = Order.objects.create(email=email)
        if email == "slow":  # A relay's whole round passes before the commit.
            assert ThreadPoolExecutor().submit(Relay(get_outbox("default")).flush).result() == 0
        if email == "rolled-back":
            raise ValueError(email)
    if email == "failed-later":
        raise ValueError(email)
    return JsonResponse({})

urlpatterns += [path("save/<email>", save)]
"""
POST = """
from django.test import Client
print("statuses", [Client(SERVER_NAME="localhost", raise_request_exception=False).post("/save/" + email).status_code for email in {}])
"""


@pytest.mark.parametrize("atomic_requests", [False, True])
def test_a_task_runs_if_and_only_if_its_request_commits(tmp_path, postgres, node, atomic_requests):
    def post(*emails, exit_code=0):
        return project.run("manage.py", "shell", "-c", POST.format(emails), exit_code=exit_code)

    project = django_on(postgres, tmp_path)
    append(project, "config/settings.py", f"DATABASES['default']['ATOMIC_REQUESTS'] = {atomic_requests}\n")
    append(project, "shop/tasks.py", LIBRARY)
    append(project, "shop/views.py", VIEW)
    project.run("manage.py", "migrate")

    project.environment["WHEELSCHED_URL"] = node.url
    assert "statuses [200, 500, 500]" in post("slow", "rolled-back", "failed-later")
    post("killed", exit_code=-signal.SIGKILL)
    node.kill()
    assert "statuses [200]" in post("node-down")
    project.environment["WHEELSCHED_URL"] = node.start()

    committed = ["killed", "node-down", "slow"] if atomic_requests else ["failed-later", "killed", "node-down", "slow"]
    with Client(node.url) as client:
        with project.worker(*WORKER):
            wait_finished(client, "default", len(committed))
        jobs = list(client.jobs.iterate(queue="default"))
    assert sorted((job.status, job.attempt, job.result) for job in jobs) == [("SUCCEEDED", 1, email) for email in committed]


READ_AROUND_THE_RELAY = """
from django.conf import settings
from django.test import override_settings
from shop.tasks import count_orders
from wheelsched.django.conf import get_client
from wheelsched.django.outbox import get_outbox
from wheelsched.outbox import Relay

for access in {}:
    get_client.cache_clear()
    with override_settings(WHEELSCHED=access):
        result = count_orders.enqueue("ada@example.com")
        assert count_orders.get_result(result.id).status == "READY"
        assert Relay(get_outbox("default"), get_client()).flush() == 1
        (job,) = get_client().jobs.iterate(queue="default", labels={{"django.result_id": result.id}})
        get_client().jobs.cancel(job.job_id)
        print("status", count_orders.get_result(result.id).status)
"""


def test_a_relayed_result_is_found_with_each_kind_of_token(tmp_path, postgres, make_node):
    (tmp_path / "token").write_text(cluster_token := "wst_" + "a" * 43)
    node = make_node(settings={"auth.mode": "token", "auth.admin_token_file": tmp_path / "token"})
    with Client(node.start(), token=cluster_token) as admin:
        admin.tenants.put("acme")
        tenant_token = str.__str__(admin.tokens.create("web", scopes=["produce", "read"], queues=["default"], tenant="acme").token)
    accesses = [{"TOKEN": cluster_token}, {"TOKEN": cluster_token, "TENANT": "acme"}, {"TOKEN": tenant_token}]
    project = django_on(postgres, tmp_path)
    project.environment["WHEELSCHED_URL"] = node.url
    project.run("manage.py", "migrate")
    assert project.run("manage.py", "shell", "-c", READ_AROUND_THE_RELAY.format(accesses)).count("status FAILED") == 3


DATA_MIGRATION = """
from django.db import migrations
from shop.tasks import count_orders


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial"), %s]
    operations = [migrations.RunPython(lambda *_: count_orders.enqueue(""))]
"""


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgresql", marks=pytest.mark.soak)])
def test_a_migration_that_enqueues_is_told_the_dependency_that_it_needs(tmp_path, postgres, database):
    project = django_on(postgres, tmp_path) if database == "postgresql" else Project("django_shop", tmp_path, DJANGO_PYTHON)
    (migration := project.folder / "shop/migrations/0002_count.py").write_text(DATA_MIGRATION % "")
    last_line = project.run("manage.py", "migrate", exit_code=1).splitlines()[-1]
    assert "has no table wheelsched_outbox" in last_line
    assert last_line.startswith("django.db.utils." + ("ProgrammingError" if database == "postgresql" else "OperationalError"))
    migration.write_text(DATA_MIGRATION % last_line[last_line.index("(") : last_line.index(")") + 1])
    project.run("manage.py", "migrate")
    count = "from wheelsched.django.models import OutboxRow; print('rows:', OutboxRow.objects.count())"
    assert "rows: 1" in project.run("manage.py", "shell", "-c", count)
