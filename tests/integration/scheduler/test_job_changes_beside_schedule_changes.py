"""A schedule is changed or deleted after a request for its next occurrence has been applied, but before the response is built."""

import pytest

from tests.harness.callers import Callers
from tests.harness.node import open_test_node

pytestmark = pytest.mark.slow

SCHEDULE = "/v1/schedules/s"


def schedule_with(task_names):
    tasks = {name: {"queue": "q"} for name in task_names}
    return {"every_s": 60, "job_template": {"queue": "q"} | ({"tasks": tasks} if tasks else {})}


@pytest.mark.parametrize("tasks_before", ["", "ab"])
@pytest.mark.parametrize("tasks_after", [None, "", "x", "xy", "xyz"])
async def test_the_response_shows_the_job_as_the_patch_left_it(monkeypatch, tasks_before, tasks_after):
    async def call(method, path, body=None):
        response = await Callers(node).call(method, path, body, token=None)
        assert response.status < 300, response
        return response.json if response.text else None

    async def change_job_then_schedule(command):
        reply = await change(command)
        await (call("DELETE", SCHEDULE) if tasks_after is None else call("PUT", SCHEDULE, schedule_with(tasks_after)))
        return reply

    async with open_test_node() as node:
        await call("PUT", SCHEDULE, schedule_with(tasks_before))
        (job,) = (await call("GET", "/v1/jobs?schedule=s"))["jobs"]
        change = node.node.jobs.change
        monkeypatch.setattr(node.node.jobs, "change", change_job_then_schedule)
        patched = await call("PATCH", f"/v1/jobs/{job['job_id']}", {"payload": 7})
    assert (patched["status"], patched["payload"], patched["version"]) == ("SCHEDULED", 7, job["version"] + 1)
    assert {name: task["status"] for name, task in patched.get("tasks", {}).items()} == dict.fromkeys(tasks_before, "BLOCKED")


async def test_a_request_that_changed_nothing_gets_404_if_the_job_is_gone(monkeypatch):
    async def propose_then_delete_schedule(self, command):
        monkeypatch.undo()
        reply = await self.propose(command)
        assert (await call("DELETE", SCHEDULE, None, token=None)).status == 204
        return reply

    async with open_test_node() as node:
        call = Callers(node).call
        await call("PUT", SCHEDULE, schedule_with("ab"), token=None)
        (job,) = (await call("GET", "/v1/jobs?schedule=s", None, token=None)).json["jobs"]
        monkeypatch.setattr(type(node.node), "propose", propose_then_delete_schedule)
        response = await call("POST", f"/v1/jobs/{job['job_id']}:clear", {}, token=None)
    assert response.status == 404, response
