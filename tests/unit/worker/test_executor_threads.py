"""A stopping worker examines every thread of the process, whatever that runs."""

import contextvars
import functools
import threading
from concurrent.futures import ThreadPoolExecutor

from wheelsched.worker.host.waits import is_executor_thread


def test_only_an_executors_thread_counts_as_one():
    targets = [None, print, functools.partial(print), contextvars.copy_context().run]
    assert not any(is_executor_thread(threading.Thread(target=target)) for target in targets)
    with ThreadPoolExecutor() as executor:
        assert is_executor_thread(executor.submit(threading.current_thread).result())
