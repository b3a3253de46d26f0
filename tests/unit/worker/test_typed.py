"""Typed payloads and results, checks at registration, and named handlers. Most of these need no worker."""

from __future__ import annotations

import functools
import json
import os
import re
import subprocess
import sys
from collections import namedtuple
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, get_args
from uuid import UUID

import msgspec
import pydantic
import pytest

from wheelsched.client import RetryPolicy, register_type
from wheelsched.client.encoding import encode_object
from wheelsched.core.errors import NotFound
from wheelsched.testing import open_test_node, perform
from wheelsched.worker import App, InvalidPayload, Job, ResultUnavailable, Retry, Snooze, Task

pytestmark = pytest.mark.blocking_allowed

DUE = datetime(2027, 1, 2, 3, 4, tzinfo=UTC)


class Reminder(pydantic.BaseModel, strict=True):
    invoice: int
    due: datetime


@dataclass
class Line:
    price: Decimal
    tags: set[str] = field(default_factory=set)
    reminder: Reminder | None = None


class Order(msgspec.Struct):
    id: UUID
    count: Annotated[int, msgspec.Meta(ge=1)] = 1


@dataclass
class Defaults:
    verbose: bool = False


class Point:
    def __init__(self, x: int) -> None:
        self.x = x

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Point) and other.x == self.x


register_type(Point, lambda point: {"x": point.x}, lambda value: Point(value["x"]))


def echo_task(kind: Any, app: App | None = None) -> Task[Any]:
    async def echo(job):
        return job.payload

    echo.__annotations__ = {"job": Job[kind], "return": kind}
    return (app or App()).task("echo")(echo)


@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        (Reminder, Reminder(invoice=7, due=DUE)),
        (Line, Line(Decimal("1.10"), {"a"}, Reminder(invoice=7, due=DUE))),
        (Order, Order(UUID(int=1))),
        (list[Reminder], [Reminder(invoice=7, due=DUE)]),
        (Reminder | Line, Line(Decimal(1))),
        (Reminder | None, None),
        (dict[UUID, set[int]], {UUID(int=1): {2}}),
        (list[Point], [Point(3)]),
        (bytes, b'{"as": "sent"}'),
    ],
)
async def test_a_handler_receives_its_payload_as_the_declared_type(kind, payload):
    app = App()
    task = echo_task(kind, app)
    async with open_test_node() as node:
        with app.using(node.client):
            await task.create(payload)
        (ended,) = await node.work_off(app)
    assert (ended.status, ended.job.payload) == ("SUCCEEDED", payload)


MISMATCHES = [
    (Reminder, {"invoice": "secret", "due": DUE}, "Reminder: Input should be a valid integer - at `$.invoice`"),
    (Reminder, {"invoice": 7}, "Field required - at `$.due`"),
    (Line, {"price": "secret"}, "Line: Invalid decimal string - at `$.price`"),
    (Line, {"price": "1", "reminder": {"invoice": 7}}, "Field required - at `$.due` - at `$.reminder`"),
    (Order, Order(UUID(int=1), count=0), "Expected `int` >= 1 - at `$.count`"),
    (Order, None, "Order: Expected `object`, got `null`"),
    (list[Point], [{}], "not a valid Point (KeyError) - at `$[0]`"),
]


@pytest.mark.parametrize(("kind", "payload", "problem"), [*MISMATCHES, (Defaults, Line(Decimal(1)), "Defaults: got Line")])
def test_a_payload_of_the_wrong_type_is_rejected_before_it_is_sent(kind, payload, problem):
    with pytest.raises(InvalidPayload, match=f"^task 'echo': the payload is not a valid .*{re.escape(problem)}") as caught:
        echo_task(kind).create_blocking(payload)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(("kind", "payload", "problem"), MISMATCHES)
async def test_a_job_with_a_payload_of_the_wrong_type_is_dead_after_one_attempt(kind, payload, problem):
    app = App()
    echo_task(kind, app)
    async with open_test_node() as node:
        created = await node.client.jobs.create("echo", payload)
        await node.work_off(app)
        job = await node.client.jobs.get(created.job_id)
    assert (job.status, job.attempt, job.last_error["type"]) == ("DEAD", 1, "InvalidPayload")
    assert job.last_error["message"].startswith("task 'echo': ") and problem in job.last_error["message"]


async def test_types_are_found_in_local_variables_behind_decorators_and_on_callable_objects():
    app = App()

    @dataclass
    class Local:
        number: int

    def with_session(function):
        return functools.wraps(function)(lambda job: function("session", job))

    @app.task("decorated")
    @with_session
    def decorated(session: str, job: Job[Local]):
        return session, job.payload.number

    class Handler:
        async def __call__(self, job: Job[Order]):
            return job.payload.count

    assert (await perform(decorated, Local(3))).result == ["session", 3]
    assert (await perform(app.task("object")(Handler()), Order(UUID(int=1), 4))).result == 4


async def test_a_handler_without_a_payload_type_gets_plain_json_whatever_its_annotations():
    @App().task("plain")
    def plain(job: NotImported) -> AlsoNotImported:  # noqa: F821
        return job.payload

    assert (await perform(plain, Order(UUID(int=1)))).job.payload == {"id": str(UUID(int=1)), "count": 1}
    assert get_args(Task[int]) == (int, Any) and get_args(Task[int, Order]) == (int, Order)


def celery_style(user_id, template): ...
def celery_style_with_one_argument(user_id: int): ...
def no_arguments(): ...
def keyword_argument(job, *, template): ...
def undecodable(job: Job[list[App]]): ...
def generator(job):
    yield


@pytest.mark.parametrize(
    ("handler", "problem"),
    [
        (celery_style, "missing a required argument: 'template'.*job.payload"),
        (celery_style_with_one_argument, r"'user_id' would receive a Job.*job: Job\[int\]"),
        (no_arguments, "too many positional arguments"),
        (keyword_argument, "'template'"),
        (undecodable, "App has no JSON decoding"),
        (generator, "generator function"),
        ("send", "not callable"),
    ],
)
def test_an_unusable_handler_is_rejected_at_registration(handler, problem):
    app = App()
    with pytest.raises(TypeError, match=f"^task 'mail': .*{problem}"):
        app.task("mail")(handler)
    assert not app.tasks


def injected(session, job): ...
def injected_and_annotated(session, work: Job): ...


@pytest.mark.parametrize(
    ("handler", "is_suspect"),
    [
        (celery_style, True),
        (celery_style_with_one_argument, True),
        (no_arguments, True),
        (keyword_argument, False),
        (injected, False),
        (injected_and_annotated, False),
        (lambda work: None, False),
    ],
)
def test_celery_style_parameters_behind_a_decorator_get_a_warning(handler, is_suspect, caplog):
    @functools.wraps(handler)
    def wrapper(*args, **kwargs):
        return handler(*args, **kwargs)

    App().task("mail")(wrapper)
    warnings = [record.getMessage() for record in caplog.records if record.name == "wheelsched.worker"]
    assert len(warnings) == is_suspect
    assert all(re.match("task 'mail': .*job.payload", warning) for warning in warnings)


async def test_a_payload_type_that_is_never_defined_stops_the_worker_from_starting():
    app = App("http://127.0.0.1:1")

    @app.task("mail")
    def send(job: Job[NotImported]): ...  # noqa: F821

    with pytest.raises(TypeError, match=r"task 'mail': .*'NotImported' is not defined; import it at run time"):
        await app.serve()


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"timeout": 3}, "unknown option 'timeout'; did you mean 'timeout_s'"),
        ({"max_retries": 3}, "unknown option 'max_retries'; use retry="),
        ({"retries": 3}, "unknown option 'retries'; use retry=.*counts the first attempt"),
        ({"retry_delay": 60}, r"unknown option 'retry_delay'; use retry=RetryPolicy\(delays_s"),
        ({"queue_name": "mail"}, "unknown option 'queue_name'; use the decorator's first argument"),
        ({"retry": {"attempts": 3}}, "unknown option 'retry.attempts'; did you mean 'max_attempts'"),
        ({"retry": 3}, "retry must be a RetryPolicy"),
        ({"priority": "high"}, "unknown priority 'high'"),
        ({"every_s": "5m"}, "every_s must be a number of seconds"),
        ({"labels": {"shop": 1}}, "labels must map strings to strings"),
        ({"name": "a b"}, "name 'a b' is not valid"),
        ({"every_s": 60}, r"scheduled runs have no payload, so declare Job\[Order \| None\]"),
    ],
)
def test_an_invalid_option_is_rejected_at_registration(options, problem):
    def send(job: Job[Order]): ...

    with pytest.raises((TypeError, ValueError), match=f"^task 'mail': {problem}"):
        App().task("mail", **options)(send)


def test_celery_habits_get_a_hint():
    with pytest.raises(TypeError, match=r'as in @app.task\("no_arguments"\)'):
        App().task(no_arguments)
    with pytest.raises(TypeError, match="task 'echo': unknown option 'countdown'; use delay_s"):
        echo_task(int).create_blocking(1, countdown=5)


def test_durations_of_tasks_and_outcomes_may_be_timedeltas():
    minute = timedelta(minutes=1)
    task = App().task("mail", timeout_s=minute, every_s=minute, retry=RetryPolicy(max_backoff_s=minute))(lambda job: None)
    body = json.loads(encode_object(task.new(delay_s=2 * minute).body()))
    assert body == {"queue": "mail", "delay_s": 120, "timeout_s": 60, "retry": {"max_backoff_s": 60}}
    assert (task.timeout_s, task.schedule.every_s, Retry(minute).after_s, Snooze(minute).after_s) == (60, 60, 60, 60)


@pytest.mark.parametrize("is_async", [False, True])
async def test_an_ignored_result_is_not_encoded(is_async):
    async def coroutine(job):
        return object()

    ended = await perform(App().task("mail", ignore_result=True)(coroutine if is_async else lambda job: object()))
    assert (ended.outcome, ended.result, ended.error) == ("succeeded", None, None)


@pytest.mark.parametrize("ignore_result", [False, True])
async def test_a_handler_that_returns_a_generator_has_not_done_its_work(ignore_result):
    ended = await perform(App().task("mail", ignore_result=ignore_result)(lambda job: generator(job)))
    assert ended.outcome == "fatal_failure" and "its code has not run" in ended.error["message"]


async def test_a_label_chooses_among_the_handlers_of_a_queue():
    app = App()
    refund = app.task("partner", name="refund", labels={"team": "billing"})(lambda job: "refunded")
    other = app.task("partner")(lambda job: "unnamed")
    with pytest.raises(ValueError, match="already has a handler named 'refund'"):
        app.task("partner", name="refund")
    async with open_test_node() as node:
        with app.using(node.client):
            jobs = [await refund.create(), await refund.create(labels={"shop": "a"}), await other.create()]
        jobs += [await node.client.jobs.create("partner", labels={"task": name}) for name in ("refund", "ship")]
        ended = {each.job.job_id: each for each in await node.work_off(app)}
    assert app.queues == ("partner",) and dict(jobs[0].labels) == {"team": "billing", "task": "refund"}
    assert [ended[job.job_id].result for job in jobs] == ["refunded", "refunded", "unnamed", "refunded", None]
    unknown = ended[jobs[-1].job_id]
    assert (unknown.status, str(unknown.exception.__cause__)) == ("RETRYING", "queue 'partner' has no handler named 'ship'; it has refund")


async def test_a_flow_task_reads_the_results_of_earlier_tasks():
    app = App()
    app.task("charge")(lambda job: Reminder(invoice=7, due=DUE))

    @app.task("ship")
    async def ship(job: Job):
        assert await job.upstream("charge", Reminder) == Reminder(invoice=7, due=DUE)
        assert await job.upstream("ship") is None
        with pytest.raises(ResultUnavailable, match="is not a valid Order: Object missing required field `id`"):
            await job.upstream("charge", Order)
        with pytest.raises(ResultUnavailable, match="has no result, because it is RUNNING"):
            await job.upstream("ship", Order)
        with pytest.raises(NotFound, match="no task 'pack'; it has charge, ship"):
            await job.upstream("pack")
        return await job.upstream("charge")

    async with open_test_node() as node:
        await node.client.jobs.create("orders", tasks={"charge": {"queue": "charge"}, "ship": {"queue": "ship", "after": ["charge"]}})
        _, shipped = await node.work_off(app)
    assert (shipped.error, shipped.result) == (None, {"invoice": 7, "due": "2027-01-02T03:04:00Z"})
    assert "is not running as a task of a flow" in (await perform(ship)).error["message"]


PROGRAM = """\
from collections.abc import Callable
from collections import namedtuple
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, assert_type

from wheelsched.worker import App, Job, Task

app = App()

@dataclass
class Reminder:
    invoice: int

@app.task("typed")
async def remind(job: Job[Reminder]) -> int:
    job.payload.customer  # rejected
    return job.payload.invoice

@app.task("plain")
def plain(job: Job) -> str:
    return str(job.payload["anything"])

as_released: Task[str] = plain
any_task: Task[Any] = remind
as_function: Callable[[Job], str] = plain

@app.function
def add(x: int, y: int = 1) -> int:
    return x + y

@app.function("mail", retry_on=OSError)
async def send(to: str) -> str:
    return to

async def main(job: Job) -> None:
    assert_type(add(1), int)
    assert_type(add.wait_blocking(add.options(delay_s=5).delay(1, y=2)), int)
    assert_type(await send.wait(await send.delay_async("ada")), str)
    add.delay("1")  # rejected
    send.new(7)  # rejected
    await plain.create({"any": "payload"})
    await plain.create()
    created = await remind.create(Reminder(7), delay_s=timedelta(days=3))
    assert_type(await remind.wait(created), int)
    assert_type(plain.wait_blocking(created), str)
    await remind.create({"invoice": 7})  # rejected
    remind.create_blocking(None)  # rejected
    remind.new(7)  # rejected
    assert_type(await job.upstream("charge", Reminder), Reminder)
    assert_type(await job.step("charge", lambda: Reminder(7), Reminder), Reminder)
    assert_type(await job.step("charge", lambda: plain.wait(created), str), str)
    job.step_blocking("charge", lambda: 7, int).upper()  # rejected
    assert_type([child.result async for child in job.iterate_children(int)], list[int])
    assert_type([child.result for child in job.iterate_children_blocking(int)], list[int])
"""


@pytest.mark.slow
def test_mypy_rejects_a_wrong_payload_type_and_accepts_untyped_tasks(tmp_path):
    pytest.importorskip("mypy")
    (tmp_path / "program.py").write_text(PROGRAM)
    # Leaving out the installed packages, which this program does not touch, makes the run several times shorter.
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--no-site-packages",
        "--follow-imports=silent",
        "--cache-dir=/dev/null",
        "program.py",
    ]
    environment = {**os.environ, "MYPYPATH": str(Path(__file__).parents[3])}
    checked = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    rejected = [number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# rejected")]
    assert [int(number) for number in re.findall(r"^program.py:(\d+): error", checked.stdout, re.MULTILINE)] == rejected, checked


@pytest.mark.slow
def test_the_sdk_does_not_import_pydantic():
    code = "import sys, wheelsched.worker; sys.exit('pydantic' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_task_can_be_called_with_a_stand_in_for_the_job():
    fake = namedtuple("FakeJob", "payload")(7)
    assert App().task("mail")(lambda job: job.payload)(fake) == 7


def test_the_payload_type_of_a_task_may_be_left_out_at_run_time():
    assert get_args(Task[int]) == (int, Any)
