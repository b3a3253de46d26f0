"""Publishes Celery tasks as Airflow does, with one second for each of four tries. It runs until SIGTERM."""

import itertools
import os
import signal
import sys
import threading
from contextlib import suppress

from tests.drill.programs.celery_app import grant, record

TRIES = 4
contacted = set()


class OutOfTime(BaseException):
    pass


def interrupt(*_):
    raise OutOfTime


def try_for_a_second(publish):
    with suppress(OutOfTime, Exception):
        signal.setitimer(signal.ITIMER_REAL, 1)
        try:
            return publish()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    return None


def publish(reference, is_stopping):
    """Give up after four failed tries in a row at one node. A slow machine or a quota, which affect all nodes, cannot fail the drill."""
    tries = []
    while not is_stopping.is_set():
        contacted.clear()
        result = try_for_a_second(lambda: grant.delay(reference))
        tries = [*tries[1 - TRIES :], set(contacted)]
        if result is not None or (len(contacted) == 1 and tries == [contacted] * TRIES):
            record.expect(reference, ["mail"])
            return


def note_connection(event, arguments):
    """An interrupted try closes its connection, so the next one shows which node it uses."""
    if event == "socket.connect":
        contacted.add(arguments[1])


def main():
    is_stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())
    sys.addaudithook(note_connection)
    signal.signal(signal.SIGALRM, interrupt)
    grant.app.amqp.producer_pool  # noqa: B018  # This imports most of what publishing needs, which must not be interrupted.
    record.add("ready", pid=os.getpgid(0))
    for number in itertools.count():
        if is_stopping.wait(0.5):
            return
        publish(f"grant-{os.getpid()}-{number}", is_stopping)


if __name__ == "__main__":
    main()
