"""A job that died because its acknowledged attempt expired accepts a late report only from that attempt, and only if it stands alone."""

import pytest
from msgspec.structs import astuple, replace

from tests.support.builders import EngineGroup, a_completion, a_create, an_id, must
from wheelsched.model import commands as c
from wheelsched.model import keys
from wheelsched.model.flows import FlowTaskDefinition, encode_graph
from wheelsched.model.rows import JobSpec, decode_state, encode_row, encode_spec
from wheelsched.model.schedules import Definition, NextOccurrence
from wheelsched.model.states import Outcome, Status

SPEC = encode_spec(JobSpec())


@pytest.fixture(params=["success", "snooze"])
def report(request):
    return a_completion if request.param == "success" else lambda job: c.ReleaseLease(job.job_id, job.attempt, job.fencing, delay_ms=1)


def lose(group, job, *, is_acknowledged=True):
    job = group.claim(job)
    lease = job.job_id, job.attempt, job.fencing
    group.apply(*[c.Acknowledge(*lease)] * is_acknowledged, c.ExpireAttempt(*lease, Outcome.LEASE_EXPIRED, 0))
    assert group.seen(job) == Status.DEAD
    return job


def open_parent(group):
    return must(group.do(c.CreateInFanOut(*astuple(a_create("parent")), close_within_ms=60_000)))


def parent(group):
    return must(group.do(c.CloseParent(open_parent(group).job_id, "acme")))


def child(group):
    return must(group.do(c.CreateInFanOut(*astuple(a_create("child")), parent=open_parent(group).job_id)))


def task_of_a_flow(group):
    group.do(c.CreateFlow(*astuple(a_create(graph=encode_graph([FlowTaskDefinition("load", "load", SPEC)])))))
    return next(job for job in map(decode_state, group.reader.families[keys.STATE].values()) if job.queue == "load")


def run_of_a_schedule(group):
    definition = Definition(an_id("schedule"), "acme", "daily", "mail", every_ms=60_000, spec=SPEC)
    group.do(c.PutSchedule(encode_row(definition), NextOccurrence(group.now_ms + 60_000)))
    return must(group.do(c.StartManualRun(an_id(), "acme", "daily")))


@pytest.mark.parametrize("wrong", [{"fencing": 99}, {"attempt": 2}, {"tenant": "another"}], ids=str)
def test_only_the_attempt_that_expired_can_report_late(report, wrong):
    group = EngineGroup()
    job = lose(group, group.create())
    assert group.do(replace(report(job), **wrong)).refusal and group.seen(job) == Status.DEAD
    assert not group.do(replace(report(job), tenant="acme")).refusal and group.seen(job) != Status.DEAD


@pytest.mark.parametrize("create", [parent, child, task_of_a_flow, run_of_a_schedule])
def test_a_job_stays_dead_if_other_jobs_may_have_acted_on_its_death(report, create):
    group = EngineGroup()
    job = lose(group, create(group))
    assert group.do(report(job)).refusal and group.seen(job) == Status.DEAD


def test_an_attempt_that_was_not_acknowledged_cannot_report_late(report):
    group = EngineGroup()
    job = lose(group, group.create(max_attempts=1), is_acknowledged=False)
    assert group.do(report(job)).refusal and group.seen(job) == Status.DEAD
