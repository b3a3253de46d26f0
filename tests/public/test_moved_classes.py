"""Classes that have moved keep their released import paths, which stored pickles also name."""

import pickle
from pkgutil import resolve_name

import pytest

from wheelsched.client import NewJob, RetryPolicy

MOVED = [
    ("client.jobs", "client.job_options", "JobOptions NewJob RetryPolicy Work WorkOptions"),
    ("client.jobs", "client.fan_out", "FanOut"),
    ("worker.attempt.job", "worker.attempt.state", "Link Signs"),
]


@pytest.mark.parametrize(("old", "new", "names"), MOVED)
def test_a_moved_class_is_still_in_its_released_module(old, new, names):
    for name in names.split():
        assert resolve_name(f"wheelsched.{old}:{name}") is resolve_name(f"wheelsched.{new}:{name}")


def test_a_pickle_that_names_the_released_module_loads():
    job = NewJob("mail", {"to": "ada"}, retry=RetryPolicy(max_attempts=1))
    released = pickle.dumps(job, protocol=0).replace(b"client.job_options\n", b"client.jobs\n")
    assert released.count(b"client.jobs\n") == 2
    assert pickle.loads(released) == job
