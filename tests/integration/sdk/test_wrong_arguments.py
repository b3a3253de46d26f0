"""The likeliest wrong arguments in a handler get an error that names the argument and the remedy."""

import re
import uuid
from contextlib import closing
from datetime import UTC, timedelta

import pytest

from wheelsched.client import Client, Codec
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App, Retry, Snooze

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@App().function("mail", name="send")
async def send(to: str = "ada") -> str:
    return to


def step_with_a_coroutine(job):
    with closing(send()) as coroutine:
        job.step_blocking("mail", lambda: coroutine)


def fan_out(method, argument):
    with send.fan_out_blocking() as parent:
        getattr(parent, method)(argument)


MISTAKES = [
    (lambda job: Retry("later"), TypeError, "after_s must be .* not str.*error="),
    (lambda job: Snooze(None), TypeError, "after_s must be .* not NoneType"),
    (lambda job: send.options(retry=3).delay(), TypeError, "retry=3 .*max_attempts"),
    (lambda job: send.options(retry="3").delay(), TypeError, "retry='3' .*max_attempts"),
    (lambda job: send.options(retry={"max_attempts": "x"}).delay(), ValueError, "not a valid retry policy"),
    (lambda job: send.options(labels=["urgent"]).delay(), TypeError, "labels must be a mapping, not list"),
    (lambda job: send.options(run_at=timedelta(1)).delay(), AttributeError, "run_at .* not timedelta.*delay_s"),
    (lambda job: send.options(idempotency_key=uuid.uuid4()).delay(), TypeError, "idempotency_key must be a string, not UUID"),
    (lambda job: send.wait_blocking(send.new()), AttributeError, "job must be .* enqueue it first"),
    (lambda job: send.wait_blocking(job.job_id, timeout_s="5m"), TypeError, "timeout_s must be .* not str"),
    (lambda job: send.cancel, AttributeError, "task.cancel_blocking.* await task.cancel"),
    (lambda job: send.find, AttributeError, "task.find_blocking.* await task.find"),
    (lambda job: send.create, AttributeError, "delay.* await delay_async"),
    (lambda job: send.task.delay_async, AttributeError, "await create"),
    (lambda job: job.step_blocking("mail", "sent"), TypeError, "step 'mail' needs a function, not str.*lambda"),
    (lambda job: job.step_blocking("mail", print, "ada"), TypeError, "kind must be .*lambda"),
    (step_with_a_coroutine, TypeError, "step 'mail' returned a coroutine.*await job.step"),
    (lambda job: list(job.iterate_children_blocking("DEAD")), TypeError, "kind must be .*status="),
    (lambda job: job.scheduled_time(UTC), TypeError, "time_zone must be a string"),
    (lambda job: fan_out("add", send), TypeError, "not Function.*new"),
    (lambda job: fan_out("add_many", send.new()), TypeError, "for one job, use add"),
    (lambda job: Client().jobs.create_many([send]), TypeError, "not Function.*new"),
    (lambda job: Client().jobs.get(job), TypeError, "pass job.job_id"),
    (lambda job: Client().jobs.create("flows", tasks=["mail"]), AttributeError, "tasks must be a mapping, not list"),
    (lambda job: Client().jobs.create("flows", tasks={"mail": send.new()}), TypeError, "task must be a mapping.*body"),
]


@pytest.fixture
def node():
    with SyncTestNode(settings={"cluster": {"group_count": 1}}) as node:
        yield node


@pytest.mark.parametrize(("mistake", "kind", "message"), MISTAKES)
def test_the_error_has_its_released_type_and_explains_the_mistake(node, mistake, kind, message):
    app = App()
    app.task("work")(mistake).create_blocking()
    (end,) = node.work_off(app)
    assert type(end.exception) is kind
    assert re.search(message, str(end.exception))


@pytest.mark.parametrize("codec", [None, Codec(bytes.swapcase, bytes.swapcase)])
def test_a_misspelt_function_in_a_payload_is_quoted_unless_it_is_encrypted(node, codec):
    app = App(codec=codec)
    app.function("mail", name="send")(lambda: None)
    Client(codec=codec).jobs.create("mail", {"task": "sned"})
    (end,) = node.work_off(app)
    assert end.status == "RETRYING"
    assert str(end.exception.__cause__).endswith("the 'task' in the job's payload; it has send")
    assert ("sned" in str(end.exception.__cause__)) == (codec is None)
