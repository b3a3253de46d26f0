"""Enqueues numbers from several threads until its input ends, and prints how many. An error makes it exit with status 1."""

import asyncio
import itertools
import logging
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

KIND, URL = sys.argv[1:]


def note(number: int) -> None: ...


def python_senders():
    from wheelsched.client import Client, NewJob
    from wheelsched.worker import App

    function, client = App(URL).function(KIND)(note), Client(URL)

    async def delay_async(number):
        await function.delay_async(number)

    return [
        function.delay,
        lambda number: asyncio.run(delay_async(number)),
        lambda number: client.jobs.create_many([NewJob(KIND, {"args": [number]})]),
    ]


def django_senders():
    import django
    from django.conf import settings

    settings.configure(INSTALLED_APPS=["wheelsched.django"], WHEELSCHED={"URL": URL})
    django.setup()
    from wheelsched.django.conf import get_app, get_client

    return [get_app().function(KIND)(note).delay, lambda number: get_client().jobs.create(KIND, {"args": [number]})]


def celery_senders():
    from celery import Celery, group

    import wheelsched.celery  # noqa: F401

    app = Celery(broker=URL.replace("http", "wheelsched"))
    app.conf.task_default_queue = KIND
    task = app.task(note)

    def send_on_new_connection(number):
        with app.connection_for_write() as connection:
            task.apply_async([number], connection=connection)

    return [task.delay, send_on_new_connection, lambda number: group([task.s(number)]).delay()]


def main():
    logging.basicConfig()
    senders = {"python": python_senders, "django": django_senders, "celery": celery_senders}[KIND]()
    numbers, is_stopping = itertools.count(), threading.Event()

    def keep_sending(send):
        while not is_stopping.wait(0.1):
            send(next(numbers))

    for send in senders:
        send(next(numbers))
    with ThreadPoolExecutor(len(senders)) as threads:
        sending = [threads.submit(keep_sending, send) for send in senders]
        sys.stdin.read()
        is_stopping.set()
        for each in sending:
            each.result()
    print(next(numbers))


if __name__ == "__main__":
    main()
