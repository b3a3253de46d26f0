"""A Celery application for tests. Its tasks append a line to a file whenever they start, so that a test can count runs."""

import ctypes
import gc
import importlib
import json
import os
import signal
import threading
import time
from pathlib import Path

from celery import Celery, Task, signals, states
from celery.backends.filesystem import FilesystemBackend
from celery.concurrency import thread
from celery.exceptions import Ignore, Reject
from celery.worker.request import Request
from kombu import Queue
from kombu.common import Broadcast

import wheelsched.celery  # noqa: F401

blocking_sleep = time.sleep
if os.environ.get("TEST_CELERY_POOL") == "gevent":
    from gevent.monkey import get_original

    blocking_sleep = get_original("time", "sleep")
elif os.environ.get("TEST_CELERY_POOL") == "eventlet":
    from eventlet.patcher import original

    blocking_sleep = original("time").sleep


def wait_for_file(path):
    while not path.exists():
        time.sleep(0.02)


class ResultFiles(FilesystemBackend):
    """A file backend in which writes are atomic and a success is final.

    Celery's own checks for a success and then writes, so a slow attempt's RETRY can overwrite the next attempt's SUCCESS.
    """

    def set(self, key, value):
        draft = b"draft-" + os.urandom(8).hex().encode()
        super().set(draft, value)
        os.replace(self._filename(draft), self._filename(key))

    def _set_with_state(self, key, value, state):
        self.set(key + b".success" if state == states.SUCCESS else key, value)

    def get(self, key):
        return super().get(key + b".success") or super().get(key)


class StalledThreads(thread.TaskPool):
    """A pool of one thread that picks up no task before the worker stops. The garbage collector runs as soon as the pool has stopped."""

    def on_start(self):
        self._has_stopped = threading.Event()
        self.executor.submit(self._has_stopped.wait)

    def on_apply(self, *args, **kwargs):
        result = super().on_apply(*args, **kwargs)
        Path(os.environ["TEST_CELERY_FOLDER"], "submitted").touch()
        return result

    def on_stop(self):
        self.executor.shutdown(wait=False, cancel_futures=True)
        self._has_stopped.set()
        gc.collect()


def make_app(url, folder, **settings):
    folder = Path(folder)
    (folder / "results").mkdir(parents=True, exist_ok=True)
    app = Celery("shop", broker=url, backend=f"{__name__}:ResultFiles+file://{folder}/results", set_as_current=False)
    app.conf.update(
        accept_content=["json", "pickle"],
        task_queues=[Queue("celery"), Queue("build:default", routing_key="build"), Broadcast("everyone")],
        broker_transport_options={"lease_s": 10},
        broker_connection_retry_on_startup=True,
    )
    app.conf.update(settings)

    def note(name):
        with open(folder / "runs", "a") as runs:
            runs.write(json.dumps([name, time.time()]) + "\n")

    def task(**options):
        return lambda function: app.task(name=function.__name__, shared=False, **options)(function)

    @task()
    def add(x, y):
        return x + y

    @task()
    def total(numbers):
        return sum(numbers)

    @task()
    def show(value):
        return repr(value)

    def run_in_consumer(task, app, consumer):
        def handle(message, body, ack, reject, callbacks, **options):
            note(*message.decode()[0])
            message.ack()

        return handle

    @task(Strategy=staticmethod(run_in_consumer))
    def batched(name):
        raise AssertionError("its strategy handles the message")

    def run_in_pool(task, app, consumer):
        """Like celery-batches with `acks_late`, keep some messages, and acknowledge the others once the pool has run them."""

        def handle(message, body, ack, reject, callbacks, **options):
            note(name := message.decode()[0][0])
            if name != "buffered":
                consumer.pool.apply_async(wait_for_file, (folder / f"open-{name}",), callback=lambda _: message.ack())

        return handle

    @task(Strategy=staticmethod(run_in_pool))
    def batched_late(name):
        raise AssertionError("its strategy handles the message")

    @task(ignore_result=True)
    def mark(name):
        note(name)

    @task()
    def fail(order):
        raise ValueError(f"order {order} is unknown")

    def wait(name):
        note(name)
        wait_for_file(folder / f"open-{name}")
        return name

    app.task(name="hold", shared=False)(wait)
    app.task(name="hold_late", shared=False, acks_late=True)(wait)

    @task(acks_late=True)
    def block(name, seconds):
        """Sleep without yielding to other greenlets, as a database driver written in C would."""
        note(name)
        blocking_sleep(seconds)

    @task(acks_late=True)
    def hold_gil(name, seconds):
        note(name)
        ctypes.PyDLL(None).sleep(seconds)

    @task()
    def nap(name, seconds):
        note(name)
        time.sleep(seconds)
        return name

    @task()
    def text(length):
        return "x" * length

    @task()
    def measure(value):
        return len(value)

    @task(throws=(LookupError,))
    def sell_out():
        raise KeyError("sold out")

    @task(bind=True)
    def fail_until_open(self, name):
        if not (folder / f"open-{name}").exists():
            raise ValueError(name)
        note(name)
        return "in a chord" if self.request.chord else "alone"

    @task(bind=True)
    def hold_and_retry(self, name):
        wait(name)
        if not self.request.retries:
            raise self.retry(countdown=0, queue="build:default")

    @task(bind=True)
    def flaky(self):
        if self.request.retries < 2:
            raise self.retry(countdown=0.05)
        return "third time"

    @task(bind=True, acks_late=True)
    def requeue(self):
        if not self.request.delivery_info["redelivered"]:
            raise Reject("not yet", requeue=True)
        return "redelivered"

    @task()
    def ignore():
        raise Ignore

    def die(name):
        is_first = not (folder / f"died-{name}").exists()
        (folder / f"died-{name}").touch()
        note(name)
        if is_first:
            os.kill(os.getpid(), signal.SIGKILL)

    app.task(name="die", shared=False)(die)
    app.task(name="die_late", shared=False, acks_late=True, reject_on_worker_lost=True)(die)
    app.task(name="die_and_retry", shared=False, retry_on_worker_lost=True, default_retry_delay=0)(die)

    @task(on_success=lambda *_: os.kill(os.getpid(), signal.SIGKILL))
    def die_after_success():
        pass

    @task(bind=True)
    def own_id(self: Task, name):
        note(f"{name} {self.request.id}")

    class TracedRequest(Request):
        """Notes the pool's callbacks, and raises after the one that the task's second argument names."""

        def trace(self, event):
            note(f"{event} {self.id}.{self.request_dict['retries']}")
            if self.args[1] == event:
                raise RuntimeError(f"a mistake in {event}")

        def on_accepted(self, *args, **kwargs):
            super().on_accepted(*args, **kwargs)
            self.trace("on_accepted")

        def send_event(self, type, **fields):  # Celery replaces `on_success`, so this stands for it, and needs `-E`.
            super().send_event(type, **fields)
            if type == "task-succeeded" and fields["result"] == "'done'":
                self.trace("returned")
                self.trace("on_success")

        def on_failure(self, *args, **kwargs):
            super().on_failure(*args, **kwargs)
            self.trace("on_failure")

        def on_retry(self, *args, **kwargs):
            super().on_retry(*args, **kwargs)
            self.trace("on_retry")

    def traced(self, ending, mistake, seconds):
        name = f"{self.request.id}.{self.request.retries}"
        note(f"start {name}")
        wait_for_file(folder / "open-traced") if seconds is None else time.sleep(seconds)
        note(f"end {name}")
        if ending == "raise":
            raise ValueError(name)
        if ending == "retry" and not self.request.retries:
            raise self.retry(countdown=0)
        return "done"

    for prefix, acks_late in (("traced", False), ("traced_late", True)):
        for name, throws in ((prefix, ()), (f"{prefix}_with_throws_list", [KeyError])):
            app.task(name=name, shared=False, bind=True, ignore_result=True, acks_late=acks_late, throws=throws, Request=TracedRequest)(
                traced
            )

    def delay_process_init(**_):
        if (path := folder / "init-s").exists():
            time.sleep(float(path.read_text() or 0))

    def note_late_fork():
        if importlib.import_module("celery.worker.state").should_terminate is not None:
            note("fork during a cold shutdown")

    if os.environ.get("TEST_CELERY_URL"):
        signals.worker_process_init.connect(delay_process_init, weak=False)
        os.register_at_fork(after_in_parent=note_late_fork)
        if prefetched_s := settings.get("test_prefetched_s_max"):
            importlib.import_module("wheelsched.celery.execution")._PREFETCHED_S_MAX = prefetched_s
        signals.worker_process_init.connect(lambda **_: (folder / "slow-init").exists() and wait("init"), weak=False)
        signals.task_revoked.connect(lambda request, **_: note(f"revoked {request.id}"), weak=False)
        signals.worker_ready.connect(lambda sender, **_: note(f"ready {sender.pid}"), weak=False)
    return app


if url := os.environ.get("TEST_CELERY_URL"):
    app = make_app(url, os.environ["TEST_CELERY_FOLDER"], **json.loads(os.environ["TEST_CELERY_SETTINGS"]))
    app.set_current()
    app.set_default()
