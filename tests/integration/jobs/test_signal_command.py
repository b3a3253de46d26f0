"""`wheelsched jobs signal`, and what the other commands make of a job that waits."""

import json

import pytest

from wheelsched.client import Client
from wheelsched.testing import SyncTestNode

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.fixture
def node():
    with SyncTestNode(settings={"cluster": {"group_count": 1}}) as node:
        yield node


def wait(client, name):
    """Claim the job, and return its lease token and the JSON of its waits that have ended."""
    (claimed,) = client.claim("q")
    return claimed.lease_token, client.request("POST", f"/v1/attempts/{claimed.lease_token}:wait", {"name": name, "timeout_s": 86_400})


def test_why_names_the_wait_and_signal_ends_it(node, call):
    def jobs(*arguments):
        code, out, err = call("jobs", *arguments, "--url", node.url)
        return code, out + err

    with Client(node.url) as client:
        job_id = client.jobs.create("q").job_id
        client.release(wait(client, "approval")[0], delay_s=1)
        until = client.jobs.get(job_id).next_attempt_at
        assert f"it sleeps in 'approval' until {until:%Y-%m-%dT%H:%M:%S}" in jobs("why", job_id)[1]
        for value, message in (("null", "timeout"), ("{bad", "JSON")):
            code, text = jobs("signal", job_id, "approval", "--value", value)
            assert (code != 0, message in text) == (True, True), text
        assert jobs("signal", job_id[-12:], "approval", "--value", '{"n": 1.10}') == (0, f"{job_id} has the signal approval\n")
        code, text = jobs("signal", job_id, "approval")
        assert (code, "another value" in text) == (0, True)
        assert json.loads(jobs("signal", job_id, "other", "--json")[1]) == {"is_first": True}
        assert wait(client, "other")[1].strip() == b'{"ended":{"approval":{"n": 1.10},"other":true}}'


def test_run_ends_the_snooze_of_a_running_job(node, call):
    with Client(node.url) as client:
        job_id = client.jobs.create("q").job_id
        (claimed,) = client.claim("q")
        assert call("jobs", "run", job_id, "--url", node.url)[0] == 0
        client.release(claimed.lease_token, delay_s=3_600)
        assert client.jobs.get(job_id).status == "QUEUED"
