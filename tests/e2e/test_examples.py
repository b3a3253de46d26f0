"""The applications in `docs/examples`: their own tests, their workers as real processes, and the manual's quotations from them."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest
from http_calls import wait_until

from tests.harness.pages import NEVER_AWAITED, ROOT
from tests.harness.postgres import PostgresServer, postgres_server
from tests.harness.process import NodeProcess
from tests.support.log_warnings import warnings_in
from wheelsched.client import Client, Job
from wheelsched.outbox.psycopg import CREATE_TABLE
from wheelsched.outbox.storage import DEFAULT_TABLE

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

PATIENCE_S = 180
# Another interpreter for the Django project, to try a Django that needs a newer Python.
DJANGO_PYTHON = os.environ.get("E2E_DJANGO_PYTHON", sys.executable)


class Project:
    """A copy of an example, in which commands run."""

    def __init__(self, name: str, folder: Path, python: str = sys.executable, **environment: str) -> None:
        self.folder = shutil.copytree(ROOT / "docs/examples" / name, folder / name)
        self._python, self._log = python, folder / "worker.log"
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(("PG", "WHEELSCHED_", "DJANGO_", "DATABASE_"))
        }
        self.environment = inherited | environment

    def run(self, *arguments: str, exit_code: int = 0) -> str:
        done = subprocess.run(
            [self._python, *arguments], cwd=self.folder, env=self.environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == exit_code, done.stdout + done.stderr
        assert NEVER_AWAITED not in done.stdout + done.stderr
        return done.stdout + done.stderr

    @property
    def log(self) -> str:
        return self._log.read_text()

    @contextmanager
    def worker(self, *arguments: str) -> Iterator[None]:
        """Run a worker during the block, and require a clean exit on SIGTERM."""
        with self._log.open("w") as log:
            command = [self._python, *arguments]
            process = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=log, stderr=log, start_new_session=True)
        try:
            wait_until(lambda: "worker_started" in self.log or process.poll() is not None, timeout_s=PATIENCE_S)
            assert process.poll() is None
            yield
            process.terminate()
            assert process.wait(PATIENCE_S) == 0
            assert NEVER_AWAITED not in self.log
        finally:
            print(self.log)
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    with postgres_server() as server:
        yield server


def django_on(postgres: PostgresServer, folder: Path) -> Project:
    database = {"PGHOST": str(postgres.directory), "PGPORT": "5432", "PGUSER": "tests", "PGDATABASE": postgres.create_database()}
    return Project("django_shop", folder, DJANGO_PYTHON, **database)


def wait_finished(client: Client, queue: str, count: int) -> list[Job]:
    def finished() -> list[Job]:
        jobs = [job for job in client.jobs.iterate(queue=queue) if job.is_final]
        return jobs if len(jobs) >= count else []

    return wait_until(finished, timeout_s=PATIENCE_S, every_s=0.05)


def test_the_manual_quotes_the_examples_exactly() -> None:
    quoted = []
    for page in (ROOT / "docs").rglob("*.md"):
        text = page.read_text(encoding="utf-8")
        quotes = re.findall(r"<!-- not run: quoted from (\S+) -->\n```\w+\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
        assert len(quotes) == text.count("not run: quoted from"), page.name
        for path, code in quotes:
            assert code in (ROOT / "docs" / path).read_text(encoding="utf-8"), f"{page.name} misquotes {path}"
            quoted.append(path.split("/")[1])
    assert set(quoted) == {"django_shop", "fastapi_shop"}
    assert CREATE_TABLE.format(table=f'"{DEFAULT_TABLE}"', name=DEFAULT_TABLE) in (ROOT / "docs/guides/outbox.md").read_text(
        encoding="utf-8"
    )


def test_the_fastapi_example_passes_its_tests_and_its_worker_relays_the_outbox(tmp_path: Path, node: NodeProcess) -> None:
    project = Project("fastapi_shop", tmp_path, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert "1 passed" in project.run("-m", "pytest", "-q", "-p", "wheelsched.testing.plugin")
    project.run("-c", "from shop.web import place_order; place_order('bob@example.com')")
    command = ("-m", "wheelsched.cli", "worker", "shop.tasks:app", "--url", node.url, "--outbox")
    with project.worker(*command, "shop.db:outbox"), Client(node.url) as client:
        assert [(job.status, job.payload["args"]) for job in wait_finished(client, "shipping", 1)] == [("SUCCEEDED", [2])]
    assert warnings_in(project.log + node.log()) == []
    assert "expected an Outbox" in project.run(*command, "shop.db:engine", exit_code=2)


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgresql", marks=pytest.mark.soak)])
def test_the_django_example_passes_its_synchronous_tests(tmp_path: Path, request: pytest.FixtureRequest, database: str) -> None:
    if database == "sqlite":
        project = Project("django_shop", tmp_path, DJANGO_PYTHON)
        project.run("manage.py", "makemigrations", "--check", "--dry-run")
    else:
        project = django_on(request.getfixturevalue("postgres"), tmp_path)
    checks = shutil.copy(Path(__file__).with_name("programs") / "django_checks.py", project.folder / "shop/test_more.py")
    count = sum(Path(path).read_text().count("def test_") for path in (checks, project.folder / "shop/tests.py"))
    assert f"Ran {count} tests" in project.run("manage.py", "test")


READ_THEN_WRITE = """
import contextlib, sqlite3
from django.db import transaction
from shop.models import Order

relay = sqlite3.connect("shop.sqlite3", timeout=0)
with transaction.atomic():
    Order.objects.count()
    with contextlib.suppress(sqlite3.OperationalError):  # A real relay waits for the lock.
        relay.execute("DELETE FROM wheelsched_outbox")
    Order.objects.create(email="ada@example.com")
print("orders:", Order.objects.count())
"""


def test_a_write_of_the_relay_does_not_fail_the_django_examples_transaction_on_sqlite(tmp_path: Path) -> None:
    project = Project("django_shop", tmp_path, DJANGO_PYTHON)
    project.run("manage.py", "migrate")
    assert "orders: 1" in project.run("manage.py", "shell", "-c", READ_THEN_WRITE)


@pytest.mark.slow
def test_the_django_worker_runs_orm_handlers_and_survives_a_database_restart(
    tmp_path: Path, postgres: PostgresServer, node: NodeProcess
) -> None:
    project = django_on(postgres, tmp_path)
    project.environment["WHEELSCHED_URL"] = node.url
    with (project.folder / "config/settings.py").open("a") as settings:
        settings.write('TASKS["default"]["OPTIONS"] = {"processes": True}\n')
    project.run("manage.py", "migrate")
    order = (
        "from shop.views import *; from shop.tasks import count_orders; pk = place_order('ada@example.com').pk;"
        "ask_for_review.delay_on_commit(pk); count_orders.enqueue('ada@example.com')"
    )
    # With one slot, the jobs after the restart get the thread and the process whose connections have broken.
    with project.worker("manage.py", "wheelsched", "worker", "--noreload", "--slots", "1"), Client(node.url) as client:
        for count in (1, 2):
            project.run("manage.py", "shell", "-c", order)
            for queue in ("shipping", "invoices", "reviews", "default"):
                assert [(job.status, job.attempt) for job in wait_finished(client, queue, count)] == [("SUCCEEDED", 1)] * count
            postgres.restart()
        assert sorted(job.result for job in wait_finished(client, "default", 2)) == [1, 2]
        assert client.schedules.get("reports.shop.tasks.count_unshipped").labels["wheelsched.app"] == "config"
    with psycopg.connect(postgres.url(project.environment["PGDATABASE"])) as connection:
        rows = connection.execute("SELECT shipped, invoice FROM shop_order ORDER BY id").fetchall()
    assert rows == [(True, f"Invoice {number} for ada@example.com") for number in (1, 2)]


@pytest.mark.slow
@pytest.mark.soak
def test_the_django_worker_reloads_under_debug(tmp_path: Path, node: NodeProcess) -> None:
    project = Project("django_shop", tmp_path, DJANGO_PYTHON, WHEELSCHED_URL=node.url, DEBUG="1")
    with (project.folder / "config/settings.py").open("a") as settings:
        settings.write('TASKS["default"]["OPTIONS"] = {"outbox": True}\n')
    with project.worker("manage.py", "wheelsched", "worker", "--no-outbox"), Client(node.url) as client:
        with (project.folder / "shop/tasks.py").open("a") as tasks:
            tasks.write('\n\n@app.task("new")\ndef new(job):\n    return "reloaded"\n')
        client.jobs.create("new")
        assert [job.result for job in wait_finished(client, "new", 1)] == ["reloaded"]
    assert "outbox" not in project.log


@pytest.mark.slow
def test_the_django_example_ships_an_order_without_a_warning(tmp_path: Path, node: NodeProcess) -> None:
    project = Project("django_shop", tmp_path, DJANGO_PYTHON, WHEELSCHED_URL=node.url)
    printed = project.run("manage.py", "migrate")
    with project.worker("manage.py", "wheelsched", "worker", "--noreload"), Client(node.url) as client:
        printed += project.run("manage.py", "shell", "-c", "from shop.views import place_order; place_order('ada@example.com')")
        for queue in ("shipping", "invoices"):
            assert [job.status for job in wait_finished(client, queue, 1)] == ["SUCCEEDED"]
    assert warnings_in(printed + project.log + node.log()) == []


@pytest.mark.slow
@pytest.mark.soak
def test_the_billing_example_does_its_business_without_a_warning() -> None:
    done = subprocess.run([sys.executable, "-m", "examples.billing"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and "summary-2027-03" in done.stdout, done.stdout + done.stderr
    assert warnings_in(done.stdout + done.stderr) == []
