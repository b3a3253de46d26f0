"""Producers and workers that append to the file `ledger`, with default retries: `ledger_client.py python|celery create|batch|work`."""

import itertools
import os
import signal
import sys
import threading

SDK, ROLE = sys.argv[1:]
LEDGER = os.open("ledger", os.O_WRONLY | os.O_APPEND)  # not the standard output, where a worker's log could split a line


def record(event, key):
    os.write(LEDGER, f"{event} {key}\n".encode())


def produce(create, create_batch):
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    keys = (f"{SDK}-{ROLE}-{number}" for number in itertools.count())
    while not stopping.wait(0.5):
        sent = list(itertools.islice(keys, 3 if ROLE == "batch" else 1))
        try:
            create_batch(sent) if ROLE == "batch" else create(*sent)
        except Exception as error:
            record("failed", f"{sent[0]}: {error!r}")
        else:
            for key in sent:
                record("accepted", key)


def run_python():
    from wheelsched.client import Client
    from wheelsched.worker import App

    if ROLE == "work":
        app = App()

        @app.task(SDK)
        def run(job):
            record("ran", job.payload)

        app.run()
        return
    with Client() as client:
        jobs = client.jobs
        produce(lambda key: jobs.create(SDK, key), lambda keys: jobs.create_many([{"queue": SDK, "payload": key} for key in keys]))


def run_celery():
    from celery import Celery, group

    import wheelsched.celery  # noqa: F401

    app = Celery("ledger", broker=os.environ["WHEELSCHED_URL"].replace("http", "wheelsched"))

    @app.task(name="run")
    def run(key):
        record("ran", key)

    if ROLE == "work":
        app.worker_main(["--quiet", "worker", "--pool=threads"])
    else:
        produce(run.delay, lambda keys: group([run.s(key) for key in keys]).delay())


{"python": run_python, "celery": run_celery}[SDK]()
