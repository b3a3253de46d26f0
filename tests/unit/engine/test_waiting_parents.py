"""A parent that waits again for a redriven child."""

import pytest
from msgspec.structs import astuple

from tests.support.builders import EngineGroup, a_completion, a_create, must
from wheelsched.model import commands as c
from wheelsched.model.rows import idempotency_instant_ms
from wheelsched.model.states import Outcome, Status


@pytest.mark.parametrize("created_in_format", [3, 4])
def test_a_parent_that_has_run_keeps_its_idempotency_key(created_in_format):
    group = EngineGroup()
    group.state.format = created_in_format
    parent = must(group.do(c.CreateInFanOut(*astuple(a_create("parent")), close_within_ms=60_000)))
    child = must(group.do(c.CreateInFanOut(*astuple(a_create("child")), parent=parent.job_id)))
    group.apply(c.CloseParent(parent.job_id, "acme"), a_completion(group.claim(child), Outcome.FATAL_FAILURE))
    first = group.claim(group.stored(parent))
    group.apply(a_completion(first, Outcome.RETRYABLE_FAILURE, retry_after_ms=5_000), c.RaiseFormat(4))

    group.do(c.Redrive(child.job_id, "acme"))
    assert group.seen(parent) == Status.SCHEDULED
    group.advance(10_000)
    group.do(a_completion(group.claim(group.stored(child))))
    assert idempotency_instant_ms(group.claim(group.stored(parent))) == idempotency_instant_ms(first)
