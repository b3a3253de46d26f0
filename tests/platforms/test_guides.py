"""The README, Django, Celery and the pytest fixtures work on this platform."""

import json
import re
import shutil
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.platforms.laptop import LIGHT_SDK_PYTHON, ROOT, TEXT, pids_under, wait_gone, wait_until

pytestmark = pytest.mark.slow

FIXTURE_TESTS = """
import pytest
from handlers import app

def test_sync(wheelsched_sync):
    wheelsched_sync.client.jobs.create("version", delay_s=3600)
    wheelsched_sync.advance(s=3600)
    assert [end.result for end in wheelsched_sync.work_off(app)] == ["first"]

@pytest.mark.asyncio
async def test_async(wheelsched_client):
    assert (await wheelsched_client.jobs.create("version", delay_s=3600)).status == "SCHEDULED"
"""
CELERY_APP = """
import os, celery, wheelsched.celery

app = celery.Celery("shop", broker=os.environ["WHEELSCHED_URL"].replace("http", "wheelsched"))

@app.task
def add(x, y):
    print(f"the sum is {x + y}")
"""


def test_the_readmes_task_and_schedule_run_and_a_callback_arrives(laptop, receiver):
    for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.DOTALL):
        (laptop.folder / name).write_text(code, "utf-8")
    node = laptop.start_node()
    worker = laptop.start(Path(sysconfig.get_path("scripts"), "wheelsched"), "worker", "tasks:app")
    job_id = laptop.run(LIGHT_SDK_PYTHON, "producer.py").stdout.strip()
    callback = laptop.client.jobs.create("hooks", TEXT, target=receiver.target)
    (schedule,) = wait_until(lambda: list(laptop.client.schedules.list()))
    laptop.client.schedules.run(schedule.name)

    assert laptop.wait_succeeded(job_id).result == "sent to bob"
    wait_until(lambda: "sent to ada" in [laptop.client.jobs.get(job.job_id).result for job in laptop.client.jobs.list(queue="mail")])
    laptop.wait_succeeded(callback.job_id)
    assert json.loads(receiver.bodies[0]) == TEXT
    for terminal in (worker, node):
        terminal.press_ctrl_c()
        assert terminal.wait_exit() == 0
        assert "Traceback" not in terminal.output


@pytest.mark.soak
def test_the_django_example_passes_its_tests_and_relays_its_outbox(laptop):
    shutil.copytree(ROOT / "docs/examples/django_shop", laptop.folder, dirs_exist_ok=True)
    assert re.search(r"Ran [1-9]", laptop.run(sys.executable, "manage.py", "test").output)
    laptop.start_node("--memory")
    laptop.run(sys.executable, "manage.py", "migrate")
    laptop.run(sys.executable, "manage.py", "shell", "-c", "from shop.views import place_order; place_order('ada@example.com')")
    worker = laptop.start(sys.executable, "manage.py", "wheelsched", "worker")
    wait_until(lambda: {job.queue for job in laptop.client.jobs.list(status="SUCCEEDED")} >= {"shipping", "invoices"})
    worker.press_ctrl_c()
    assert worker.wait_exit() == 0


@pytest.mark.soak
def test_the_pytest_fixtures_work(laptop):
    (laptop.folder / "test_jobs.py").write_text(FIXTURE_TESTS)
    assert "2 passed" in laptop.run(sys.executable, "-m", "pytest").stdout


@pytest.mark.soak
@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_a_celery_worker_runs_a_task_and_stops_on_ctrl_c(laptop, pool):
    (laptop.folder / "shop.py").write_text(CELERY_APP)
    laptop.start_node("--memory")
    worker = laptop.start(sys.executable, "-m", "celery", "-A", "shop", "worker", "--pool", pool)
    laptop.run(sys.executable, "-c", "import shop; shop.add.delay(2, 3)")
    worker.wait_output("the sum is 5")
    wait_until(lambda: list(laptop.client.jobs.list(status="SUCCEEDED")))
    pids = pids_under(worker.process.pid)
    worker.press_ctrl_c()
    worker.wait_exit()
    wait_gone(pids)
    assert "Traceback" not in worker.output
    assert "Cannot start" not in worker.output
