"""A function accepts the payloads that its jobs got while it was a Django task."""

import pytest

from wheelsched.worker import App


@pytest.fixture
def schema():
    @App().function("default")
    def send(to: str = "nobody", priority: int = 0): ...

    return send.task._types.payload


def test_the_fields_of_a_django_task_are_ignored(schema):
    times = b'"run_after":"2027-03-01T12:00:00Z","enqueued_at":"2027-03-01T11:00:00Z"'
    assert schema.decode(b'{"task":"send","args":["ada"],"kwargs":{},"priority":5,%b}' % times) == (["ada"], {})


def test_an_argument_outside_kwargs_is_not_taken_for_one_of_them(schema):
    with pytest.raises(ValueError, match="unknown field `priority`"):
        schema.decode(b'{"priority":5}')


def test_a_handwritten_call_with_a_time_is_rejected_instead_of_running_early(schema):
    with pytest.raises(ValueError, match="unknown field `run_after`"):
        schema.decode(b'{"task":"send","args":[],"kwargs":{},"run_after":"2030-01-01T00:00:00Z"}')
