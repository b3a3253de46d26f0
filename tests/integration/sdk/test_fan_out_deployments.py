"""An interrupted fan-out continues after a deployment that changes its tasks' decorators, but not after one that changes its work."""

from contextlib import suppress

import pytest

from wheelsched.client import BatchFailed, Client, Codec, NewJob
from wheelsched.core.errors import Forbidden, IdempotencyKeyReused
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

REVERSING = Codec(lambda data: data[::-1], lambda data: data[::-1])


@pytest.fixture
def node():
    with SyncTestNode(settings={"cluster": {"group_count": 1}}) as node:
        yield node


def run_block(count, *, way="task", parent=(), child=(), codec=None, size=1, is_interrupted=False):
    """Run the block of one version of an app, whose decorators have the options `parent` and `child`. Return the app."""
    app = App(codec=codec)
    resize = app.function(**{"queue": "albums", "name": "resize", **dict(child)})(lambda number, data: number)
    report = app.function("albums", name="report", **dict(parent))(lambda: None).options(idempotency_key="album")
    block = report.fan_out_blocking() if way == "task" else Client(codec=codec).jobs.fan_out("albums", idempotency_key="album")
    with suppress(ConnectionError), block as fan_out:
        first, *others = [resize.options(idempotency_key=f"n{number}").new(number, "x" * size) for number in range(count)]
        fan_out.add(first)
        fan_out.add_many(others)
        if is_interrupted:
            raise ConnectionError
    return app


@pytest.mark.parametrize(
    ("changed", "options"),
    [
        *((changed, options) for changed in ("parent", "child") for options in ({}, {"codec": REVERSING}, {"size": 70_000})),
        ("child", {"way": "client"}),
        ("child", {"way": "client", "codec": REVERSING}),
    ],
)
def test_the_block_continues_and_each_child_runs_once(node, options, changed):
    run_block(3, is_interrupted=True, **options)
    app = run_block(6, **{changed: {"timeout_s": 120, "retry": {"max_attempts": 2}, "labels": {"team": "a"}}}, **options)
    *children, parent = node.work_off(app)
    assert sorted(each.result for each in children) == list(range(6))
    assert parent.job.children.total == 6


@pytest.mark.parametrize("change", [{"size": 2}, {"child": {"queue": "other"}}, {"child": {"name": "scale"}}])
def test_other_work_under_the_same_key_is_still_rejected(node, change):
    run_block(2, is_interrupted=True)
    with pytest.raises(IdempotencyKeyReused):
        run_block(2, **change)


@pytest.mark.parametrize("role", ["parent", "child"])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"run_at": "2027-03-02T00:00:00Z"}, {"run_at": "2027-03-09T00:00:00Z"}),
        ({"delay_s": 60}, {"delay_s": 3_600}),
        ({"delay_s": 60}, {}),
        ({"labels": {"customer": "ada"}}, {"labels": {"customer": "bob"}}),
    ],
)
def test_another_time_or_label_from_the_caller_is_still_rejected(role, first, second):
    with SyncTestNode(start="2027-03-01T12:00:00Z", settings={"cluster": {"group_count": 1}}) as node:
        parent = node.client.jobs.create("albums", wait_for_children=True)
        shared = {"idempotency_key": "a", **({"wait_for_children": True} if role == "parent" else {"parent": parent.job_id})}
        before, after = (App().task("albums", timeout_s=timeout_s)(lambda job: None) for timeout_s in (60, 120))
        job = before.create_blocking(**shared, **first)
        node.advance(s=30)
        assert after.create_blocking(**shared, **first).job_id == job.job_id
        with pytest.raises(IdempotencyKeyReused):
            before.create_blocking(**shared, **second)


def test_other_options_are_still_rejected_outside_a_fan_out_and_for_a_job_without_a_task(node):
    send = App().function(name="send")(lambda: None).options(idempotency_key="mail")
    send.delay()
    with pytest.raises(IdempotencyKeyReused):
        send.options(timeout_s=120).delay()
    with pytest.raises(IdempotencyKeyReused), send.fan_out_blocking():
        pass
    with node.client.jobs.fan_out("albums") as parent:
        parent.add(NewJob("albums", idempotency_key="a"))
        with pytest.raises(BatchFailed):
            parent.add_many([NewJob("albums", idempotency_key="a", timeout_s=120)])


def test_a_token_that_cannot_read_is_told_what_it_needs(node, monkeypatch):
    async def forbid(*_):
        raise Forbidden("the token lacks the scope read")

    run_block(2, is_interrupted=True)
    monkeypatch.setattr("wheelsched.client.jobs.Jobs.get", forbid)
    with pytest.raises(IdempotencyKeyReused) as raised:
        run_block(2, child={"timeout_s": 120})
    assert "the scope read" in raised.value.__notes__[-1]
