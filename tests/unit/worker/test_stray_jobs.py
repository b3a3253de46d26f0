"""What a worker logs about the jobs that it has no handler for."""

from structlog.testing import capture_logs

from wheelsched.testing import open_test_node
from wheelsched.worker import App


async def test_a_job_that_is_handed_back_is_a_warning_only_if_no_other_worker_takes_it():
    app = App()
    app.task("q", name="old")(lambda job: None)

    async def logged_after(wait_s):
        await node.advance(s=wait_s)
        with capture_logs() as logs:
            assert len(await node.work_off(app)) == 1
        return [(line["event"], line["log_level"]) for line in logs if line["event"].startswith("job_")]

    async with open_test_node() as node:
        await node.client.jobs.create("q", labels={"task": "new"})
        assert await logged_after(0) == [("job_handed_back", "info")]
        assert await logged_after(100) == []
        assert await logged_after(30) == [("job_not_taken", "warning")]
        assert await logged_after(30) == []
