"""The Python SDK's block for a fan-out, from clients, tasks and functions, and the command line."""

from __future__ import annotations

import json

import pytest

from wheelsched.client import BatchFailed, Children, NewJob
from wheelsched.core.errors import JobFinished, ParentNotWaiting, Unavailable
from wheelsched.testing import SyncTestNode, open_test_node, perform
from wheelsched.worker import App, Fatal, Job, current_job

SMALL = {"cluster": {"group_count": 2}}
app = App()


@app.task("squares")
def square(job: Job[int]) -> int:
    if job.payload < 0:
        raise Fatal("negative")
    if job.payload == 9:
        square.create_blocking(10, parent=job.parent, idempotency_key="ten")
    return job.payload**2


@app.task("sums")
async def total(job: Job[str]) -> list:
    return [job.payload, job.children.dead, [child.result async for child in job.iterate_children(status="SUCCEEDED")]]


@app.task("starts")
async def start(job: Job[list[int]]) -> str:
    async with total.fan_out("from a handler", when="ended") as parent:
        await parent.add_many(map(square.new, job.payload))
    return parent.job_id


@app.function
def collect(title: str) -> list:
    return [title, [child.result for child in current_job().iterate_children_blocking()]]


async def test_a_handler_fans_out_and_the_parent_reads_every_page_of_results(monkeypatch):
    monkeypatch.setattr("wheelsched.client.fan_out.BATCH_ITEMS_MAX", 2)
    monkeypatch.setattr("wheelsched.worker.attempt.job.PAGE_MAX", 2)
    async with open_test_node(settings=SMALL) as node:
        job = await node.client.jobs.create("starts", [3, -1, 9, 2, 1])
        await node.work_off(app)
        parent = await node.client.jobs.wait((await node.client.jobs.wait(job)).result)
        assert parent.result == ["from a handler", 1, [9, 81, 4, 1, 100]]
        assert parent.children == Children(total=6, succeeded=5, dead=1)
        with pytest.raises(ParentNotWaiting):
            await node.client.jobs.create("squares", 1, parent=parent.job_id)


async def test_an_exception_or_a_rejected_child_cancels_the_parent_and_its_children():
    async with open_test_node(settings=SMALL) as node:
        jobs = node.client.jobs
        with pytest.raises(BatchFailed, match="only its parent's job_key"):
            async with jobs.fan_out("sums", "x") as parent:
                await parent.add_many([{"queue": "squares"}, NewJob("squares", job_key="k")])
        cancelled = await jobs.get(parent.job_id)
        assert (cancelled.status, cancelled.children) == ("CANCELLED", Children(total=1, cancelled=1))
        with pytest.raises(JobFinished):
            async with jobs.fan_out("sums", close_within_s=1):
                await node.advance(s=2)
        with pytest.raises(ValueError, match="keep"):
            jobs.fan_out("sums", job_key="k", on_conflict="keep")


async def test_a_failed_cancellation_does_not_hide_the_blocks_exception(monkeypatch):
    async def unavailable(job_id):
        raise Unavailable("no leader")

    async with open_test_node(settings=SMALL) as node:
        monkeypatch.setattr(node.client.jobs, "cancel", unavailable)
        with pytest.raises(KeyError) as raised:
            async with node.client.jobs.fan_out("sums"):
                raise KeyError
        assert "no leader" in raised.value.__notes__[0]


async def test_a_block_with_idempotency_keys_resumes_after_a_crash():
    async with open_test_node(settings=SMALL) as node:
        crashed = await node.client.jobs.fan_out("sums", "x", idempotency_key="run").__aenter__()
        await crashed.add(square.new(1, idempotency_key="1"))
        for _ in range(2):
            async with node.client.jobs.fan_out("sums", "x", idempotency_key="run") as parent:
                await parent.add_many(square.new(number, idempotency_key=str(number)) for number in (1, 2))
            await node.work_off(app)
        assert (await node.client.jobs.wait(crashed.job_id)).result == ["x", 0, [1, 4]]


@pytest.mark.slow
def test_blocking_clients_tasks_and_functions_have_the_block():
    with SyncTestNode(settings=SMALL) as node:
        blocks = [node.client.jobs.fan_out("sums", "client"), total.fan_out_blocking("task"), collect.fan_out_blocking("function")]
        for block in blocks:
            with block as parent:
                assert parent.job.close_by is not None
                assert parent.add(square.new(2)).parent == parent.job_id
                assert parent.add_many([square.new(3)]) == 1
            assert (parent.job.close_by, parent.job.children.unfinished) == (None, 2)
        with pytest.raises(KeyError), total.fan_out_blocking("failed") as failed:
            raise KeyError
        node.work_off(app)
        results = [node.client.jobs.get(block.job_id).result for block in blocks]
        assert results == [["client", 0, [4, 9]], ["task", 0, [4, 9]], ["function", [4, 9]]]
        assert node.client.jobs.get(failed.job_id).status == "CANCELLED"


def test_in_eager_mode_the_parent_runs_when_the_block_ends():
    with app.running_eagerly(), total.fan_out_blocking("eager") as parent:
        parent.add_many(map(square.new, (2, 3)))
    assert (parent.job.result, parent.job.children) == (["eager", 0, [4, 9]], Children(total=2, succeeded=2))


async def test_a_parents_handler_can_be_tested_without_a_node():
    assert (await perform(lambda job: [job.parent, job.children.dead], parent="job_p", children=Children(dead=2))).result == ["job_p", 2]
    assert "not running as a parent" in str((await perform(lambda job: list(job.iterate_children_blocking()))).error)


@pytest.mark.slow
def test_the_command_line_creates_explains_closes_and_lists(call, tmp_path):
    (tmp_path / "children.jsonl").write_text('{"queue": "squares", "payload": 2}\n{"queue": "squares", "idempotency_key": "own"}\n')
    with SyncTestNode(settings=SMALL) as node:

        def jobs(*arguments):
            code, out, err = call("jobs", *arguments, "--url", node.url)
            assert code == 0, err
            return out + err

        created = jobs("create", "sums", "--wait-for-children", "--close-within", "5m", "--when", "ended")
        parent = created.split()[0]
        assert "must be closed by" in created
        jobs("create", "squares", "--parent", parent[-12:])
        jobs("create", "--from", str(tmp_path / "children.jsonl"), "--parent", parent)
        assert all(words in jobs("why", parent) for words in ("not-closed", "waiting for 3 of its 3 children"))
        assert "3 of 3 children unfinished" in jobs("close", parent)
        assert [job.get("payload") for job in json.loads(jobs("list", "--parent", parent, "--json"))["jobs"]] == [None, 2, None]
        jobs("cancel", "--parent", parent, "--yes")
        assert json.loads(jobs("get", parent, "--json"))["status"] == "QUEUED"
