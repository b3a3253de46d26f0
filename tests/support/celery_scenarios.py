"""Further tasks for the worker of `celery_app.py`. Those that publish do so in the worker, so that they use its release's transport."""

import time
from contextlib import nullcontext, suppress
from unittest.mock import patch

import click
from celery import Task, group, signals
from celery.exceptions import SoftTimeLimitExceeded, WorkerShutdown
from celery.worker.request import Request
from kombu.exceptions import OperationalError

from tests.support.celery_app import app
from wheelsched.client.transport import Transport
from wheelsched.core.errors import Forbidden

locks = set()
# Release 0.5.0 sends no batches once any library has imported OpenTelemetry, which would hide its other faults.
without_tracing = patch("wheelsched.tracing.is_on", lambda: False)


def before_each_create(action):
    async def call(self, *args, original=Transport.call, **options):
        if b'"rows"' in (options.get("body") or b""):
            action()
        return await original(self, *args, **options)

    return patch.object(Transport, "call", call)


class Singleton(Task):
    """Like celery-singleton, drops a call whose lock is taken, and frees the lock if publishing fails."""

    def apply_async(self, args=None, *more, **options):
        if args[0] not in locks:
            locks.add(args[0])
            try:
                super().apply_async(args, *more, **options)
            except Exception:
                locks.remove(args[0])
                raise


@app.task(name="unique", base=Singleton, queue="rows")
def unique(number):
    pass


def rows(numbers):
    return group(app.signature("mark", [number], queue="rows") for number in numbers)


@app.task(name="publish_singletons_twice")
@without_tracing
def publish_singletons_twice():
    def reject_after_three():
        if len(locks) > 3:
            time.sleep(0.2)
            raise Forbidden("rejected by the test")

    with before_each_create(reject_after_three), suppress(OperationalError):
        group(map(unique.s, range(20))).delay()
    group(map(unique.s, range(20))).delay()


@app.task(name="publish_until_time_limit")
@without_tracing
def publish_until_time_limit():
    def numbers():
        yield from range(22)  # Celery reads two ahead.
        raise SoftTimeLimitExceeded

    # A busy machine must not decide whether the last batch is in time.
    patient = (
        patch("wheelsched.celery.groups._LAST_BATCH_S", 60, create=True) if hasattr(group.apply_async, "__wrapped__") else nullcontext()
    )
    with patient, before_each_create(lambda: time.sleep(0.1)), suppress(SoftTimeLimitExceeded):
        rows(numbers()).delay()


@app.task(name="count_requests")
def count_requests():
    import opentelemetry.trace  # noqa: F401

    requests = []
    with before_each_create(lambda: requests.append(time.sleep(0.2 if len(requests) == 2 else 0))):
        rows(range(100)).delay()
    return len(requests)


class FailsOnce(Request):
    def __init__(self, message, *args, **options):
        if not message.delivery_info["redelivered"]:
            raise OSError("the disk is full")
        super().__init__(message, *args, **options)


@app.task(name="with_failing_request", Request=FailsOnce)
def with_failing_request():
    pass


@app.task(name="stop_worker", acks_late=True)
def stop_worker():
    raise WorkerShutdown(1)


@app.task(name="exit")
def exit_():
    raise SystemExit(1)


@app.task(name="click_command", acks_late=True)
def click_command():
    click.Command("report", callback=lambda: app.tasks["mark"]("report")).main([])


@app.task(name="late_exit", acks_late=True, bind=True)
def late_exit(self, status):
    if not self.request.delivery_info["redelivered"]:
        raise SystemExit(status)


@app.task(name="last")
def last():
    pass


@signals.task_postrun.connect
def stop_after_last(sender, **_):
    if sender.name == "last":
        raise WorkerShutdown(0)
