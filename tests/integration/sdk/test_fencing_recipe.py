"""The fencing recipe in `docs/start/guarantees.md`, run as it is printed with the tokens of real claims."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.harness.pages import ROOT, blocks_of
from wheelsched.testing import SyncTestNode

pytestmark = pytest.mark.blocking_allowed


@pytest.fixture
def write(request, tmp_path, monkeypatch):
    """The recipe's function, which is called in another thread, as a handler is. A parameter replaces `job.job_id` in it."""
    monkeypatch.chdir(tmp_path)
    (block,) = (block for block in blocks_of(ROOT / "docs/start/guarantees.md") if "fencing_token" in block.text)
    exec(block.text.replace("job.job_id", getattr(request, "param", "job.job_id")), names := {})
    with ThreadPoolExecutor() as threads:
        yield lambda *arguments: threads.submit(names["write"], *arguments).result()


def plan_of(account):
    with closing(sqlite3.connect("plans.db")) as db:
        return db.execute("SELECT plan FROM plans WHERE account = ?", [account]).fetchone()[0]


@pytest.mark.slow
def test_it_accepts_the_writes_of_400_jobs_for_one_account(write):
    tokens = []
    with SyncTestNode(settings={"cluster": {"group_count": 8}}) as node:
        for number in range(400):
            node.client.jobs.create("plans", f"plan {number}", idempotency_key=str(number))
            (job,) = node.client.claim("plans")
            assert write(job, "ada", job.payload) and plan_of("ada") == f"plan {number}"
            node.client.complete(job.lease_token)
            tokens.append(job.fencing_token)
    assert tokens != sorted(tokens)  # One highest token for the whole account would have rejected some of them.


def test_it_rejects_a_stalled_attempt_once_its_successor_has_written(write):
    with SyncTestNode(settings={"cluster": {"group_count": 1}}) as node:
        node.client.jobs.create("plans")
        (stalled,) = node.client.claim("plans", lease_s=5)
        assert write(stalled, "ada", "first")
        node.advance(s=600)
        (successor,) = node.client.claim("plans")
    assert write(successor, "ada", "second") and write(successor, "ada", "third")
    assert not write(stalled, "ada", "stale")
    assert plan_of("ada") == "third"


@pytest.mark.parametrize("write", ["job.job_key"], indirect=True)
def test_with_the_job_key_it_rejects_a_stalled_job_once_the_next_job_of_its_key_has_written(write):
    """`docs/guides/job-keys.md` describes this variant."""
    with SyncTestNode(settings={"cluster": {"group_count": 2}}) as node:
        node.client.queues.set("plans", ordered_keys=True)
        for plan in ("old", "new"):
            node.client.jobs.create("plans", plan, job_key="ada", retry={"max_attempts": 1})
        (stalled,) = node.client.claim("plans", lease_s=5)
        node.advance(s=600)
        (later,) = node.client.claim("plans")
    assert write(later, "ada", later.payload) and not write(stalled, "ada", stalled.payload)
    assert plan_of("ada") == "new"
