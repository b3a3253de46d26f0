"""Every command has the fields that its traits rely on."""

import pytest

from wheelsched.model.command_traits import is_safe_to_repeat, may_be_due
from wheelsched.model.commands import TRAITS, Cancel, Create, MakesJobDue, Redrive, RepeatSafety, RunNow

JOB_ID = bytes(16)
NOW_MS = 1_000


def create(*, run_at_ms=-1, delay_ms=0, fingerprint=b""):
    return Create(JOB_ID, "t", "q", 0, run_at_ms, delay_ms, 0, 0, b"", b"", fingerprint)


def test_a_command_has_the_fields_that_its_traits_read():
    due_fields = {MakesJobDue.UNLESS_DELAYED: {"delay_ms"}, MakesJobDue.UNLESS_LATER: {"delay_ms", "run_at_ms"}}
    for kind, traits in TRAITS.items():
        needed = set(due_fields.get(traits.due, ()))
        if traits.one_job:
            needed.add("job_id")
        if traits.repeat is RepeatSafety.WITH_KEY:
            needed.add("fingerprint")
        assert needed <= set(kind.__struct_fields__), kind.__name__


def test_a_create_is_safe_to_repeat_only_with_an_idempotency_key():
    assert not is_safe_to_repeat(create())
    assert is_safe_to_repeat(create(fingerprint=b"key"))
    assert is_safe_to_repeat(Cancel(JOB_ID, "t"))


@pytest.mark.parametrize(
    ("command", "is_due"),
    [
        (create(), True),
        (create(run_at_ms=NOW_MS), True),
        (create(run_at_ms=NOW_MS + 1), False),
        (create(delay_ms=1), False),
        (Redrive(JOB_ID, "t"), True),
        (Redrive(JOB_ID, "t", delay_ms=1), False),
        (RunNow(JOB_ID, "t"), True),
        (Cancel(JOB_ID, "t"), False),
    ],
)
def test_a_command_may_be_due_unless_it_names_a_later_time(command, is_due):
    assert may_be_due(command, NOW_MS) is is_due
