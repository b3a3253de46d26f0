"""Handlers for a pool process that run steps in threads, and ignore those threads' errors. Each moves its own deadline."""

from concurrent.futures import ThreadPoolExecutor
from threading import Timer

from wheelsched.worker.attempt.phases import ShutdownStage


def pay_in_threads(job):
    paid = []
    with ThreadPoolExecutor(1) as pool:
        for number in range(3):
            pool.submit(job.step_blocking, str(number), lambda number=number: paid.append(number))
    return paid


def pay_during_shutdown(job):
    def pay_all():
        job._signs.shutdown = ShutdownStage.LATE
        return pay_in_threads(job)

    return job.step_blocking("all", pay_all)


def pay_after_soft_timeout(job):
    job._signs.soft_deadline_ms = 0
    Timer(0.2, job._signs.take_soft_timeout).start()  # as if the main thread had then caught it
    return pay_in_threads(job)
