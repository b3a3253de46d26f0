"""After a redrive, a claim says where the job's new set of attempts begins, and workers count from there."""

import os
import subprocess
import sys

import pytest

from tests.harness.releases import ROOT
from tests.harness.serving import serving
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App

pytestmark = pytest.mark.blocking_allowed

# In a process of its own, because Django is configured once in a process.
DJANGO_PROGRAM = """
from importlib import import_module
import django
from django.conf import settings

backend = {"BACKEND": "wheelsched.django.Backend", "QUEUES": ["default"], "OPTIONS": {"retry": {"max_attempts": 3}, "outbox": False}}
settings.configure(INSTALLED_APPS=["wheelsched.django"], TASKS={"default": backend})
django.setup()
from wheelsched.testing import SyncTestNode

api = "django.tasks" if django.VERSION >= (6,) else "django_tasks"

@import_module(api).task
def fail():
    raise ConnectionError

def on_finished(task_result, **_):
    print("signal", task_result.status, task_result.attempts)

import_module(f"{api}.signals").task_finished.connect(on_finished)
with SyncTestNode() as node:
    job_id = fail.enqueue().id
    for _ in range(2):
        while node.work_off():
            node.advance(s=600)
        node.client.jobs.redrive(job_id)
"""


@pytest.mark.parametrize("path", ["/v1/queues/mail:claim", "/v1/claims"])
async def test_a_claim_has_attempt_base_only_after_a_redrive(path):
    async with serving() as served:
        job = await served.create(retry={"max_attempts": 2})
        seen = []
        for outcome in ("fatal_failure", "retryable_failure", "retryable_failure", "succeeded"):
            (claimed,) = (await served.call("POST", path, {"queues": ["mail"]} if path == "/v1/claims" else {})).json["jobs"]
            seen.append((claimed["attempt"], claimed.get("attempt_base")))
            end = {"outcome": outcome, **({"retry_after_s": 0} if outcome == "retryable_failure" else {})}
            if (await served.call("POST", f"/v1/attempts/{claimed['lease_token']}:complete", end)).json["status"] == "DEAD":
                await served.call("POST", f"/v1/jobs/{job['job_id']}:redrive")
        assert seen == [(1, None), (2, 1), (3, 1), (4, 3)]


@pytest.mark.slow
@pytest.mark.parametrize("is_handwritten", [True, False])
def test_a_redriven_job_gets_all_the_attempts_of_its_function(is_handwritten):
    app = App()
    fail = app.function("billing", name="fail", retry={"max_attempts": 3})(lambda: 1 / 0)
    with SyncTestNode() as node:
        job = node.client.jobs.create("billing", {"task": "fail", "args": []}) if is_handwritten else fail.delay()
        for base in (0, 3):
            seen = []
            while ended := node.work_off(app):
                seen += [(each.status, each.job.attempt == each.job.attempt_base + each.job.max_attempts) for each in ended]
                node.advance(s=600)
            assert seen == [("RETRYING", False), ("RETRYING", False), ("DEAD", True)]
            assert node.client.jobs.redrive(job.job_id).attempt == base + 3


@pytest.mark.slow
def test_django_sends_one_final_signal_for_each_set_of_attempts():
    printed = subprocess.check_output([sys.executable, "-c", DJANGO_PROGRAM], env=os.environ | {"PYTHONPATH": str(ROOT)}, text=True)
    assert [line for line in printed.splitlines() if line.startswith("signal")] == ["signal FAILED 3", "signal FAILED 6"]
