"""`on_conflict` concerns one task, and a replaced job gets no further attempt once its successor has started."""

import random

import msgspec
import pytest
from msgspec.structs import astuple, replace

from tests.support.builders import EngineGroup, a_completion, a_create, must
from wheelsched.model import commands as c
from wheelsched.model.flows import FlowTaskDefinition, encode_graph
from wheelsched.model.job_keys import OnConflict
from wheelsched.model.rows import JobSpec, encode_spec, is_final
from wheelsched.model.states import Outcome, Status

MONTH_MS = 30 * 86_400_000
ENDS = {
    "failure": lambda job: a_completion(job, Outcome.RETRYABLE_FAILURE, error=b'"broken"', retry_after_ms=0),
    "expiry": lambda job: c.ExpireAttempt(job.job_id, job.attempt, job.fencing, Outcome.LEASE_EXPIRED, 0),
    "timeout": lambda job: c.ExpireAttempt(job.job_id, job.attempt, job.fencing, Outcome.TIMED_OUT, 0),
    "release": lambda job: c.ReleaseLease(job.job_id, job.attempt, job.fencing),
    "snooze": lambda job: c.ReleaseLease(job.job_id, job.attempt, job.fencing, delay_ms=1),
}


def keyed(name, task="send", on_conflict=OnConflict.REPLACE, *, kind=c.CreateWithKey, graph=b"", **options):
    spec = encode_spec(JobSpec(max_attempts=1_000, labels={"task": task} if task else {}, graph=graph))
    return replace(kind(*astuple(a_create(name))), spec=spec, job_key="customer-7", on_conflict=int(on_conflict), **options)


def error_type(group, job):
    return msgspec.json.decode(group.done(job).error)["type"]


@pytest.mark.parametrize("on_conflict", [OnConflict.KEEP, OnConflict.REPLACE, OnConflict.REPLACE_PAYLOAD])
@pytest.mark.parametrize(("old", "new", "conflicts"), [("a", "a", True), ("a", "b", False), ("a", "", True), ("", "b", True)])
def test_only_jobs_of_the_same_task_or_of_none_conflict(on_conflict, old, new, conflicts):
    group = EngineGroup()
    first = must(group.do(keyed("first", old)))
    assert group.do(keyed("second", new, on_conflict)).others == (first.job_id,) * conflicts


def test_keep_finds_its_job_behind_many_of_another_task():
    group = EngineGroup()
    first = must(group.do(keyed("first")))
    group.apply(*(keyed(f"other{number}", "index", OnConflict.ALLOW) for number in range(101)))
    assert group.do(keyed("second", on_conflict=OnConflict.KEEP)).others == (first.job_id,)


def test_each_task_is_debounced_from_its_own_first_request():
    group = EngineGroup()
    due_ms, start_ms = {}, group.now_ms
    for number in range(8):
        task = ("send", "index")[number % 2]
        due_ms[task] = must(group.do(keyed(f"job{number}", task, delay_ms=10_000, max_delay_ms=12_000))).fire_at_ms - start_ms
        group.advance(1_000)
    assert due_ms == {"send": 12_000, "index": 13_000}


def test_a_replacement_in_an_ordered_queue_stays_behind_the_jobs_of_other_tasks():
    group = EngineGroup()
    group.do(keyed("first", kind=c.CreateInOrder))
    other = must(group.do(keyed("other", "index", kind=c.CreateInOrder, spread_ms=3_600_000)))
    assert must(group.do(keyed("second", kind=c.CreateInOrder))).fire_at_ms == other.fire_at_ms > group.now_ms


@pytest.mark.parametrize("end", ENDS.values(), ids=ENDS)
@pytest.mark.parametrize("ends_first", [True, False])
def test_a_replaced_job_gets_no_attempt_after_its_successor_has_started(end, ends_first):
    group = EngineGroup()
    old = group.claim(must(group.do(keyed("old"))))
    new = must(group.do(keyed("new")))
    if ends_first:
        assert not is_final(must(group.do(end(old))))
    group.do(a_completion(group.claim(new)))
    if not ends_first:
        assert group.seen(old) == Status.RUNNING
        group.do(end(old))
    assert (group.seen(old), error_type(group, old)) == (Status.CANCELLED, "replaced")


@pytest.mark.parametrize("starts", [0, 1])
def test_a_job_that_two_tasks_replace_gets_no_attempt_after_either_has_started(starts):
    group = EngineGroup()
    old = group.claim(must(group.do(keyed("old", ""))))
    successors = [must(group.do(keyed(task, task))) for task in ("send", "index")]
    group.do(a_completion(group.claim(successors[starts])))
    group.do(c.Cancel(successors[1 - starts].job_id, old.tenant))
    group.do(ENDS["failure"](old))
    assert (group.seen(old), error_type(group, old)) == (Status.CANCELLED, "replaced")


def test_a_replaced_job_may_finish_its_attempt():
    group = EngineGroup()
    old = group.claim(must(group.do(keyed("old"))))
    group.claim(must(group.do(keyed("new"))))
    assert must(group.do(a_completion(old))).status == Status.SUCCEEDED


@pytest.mark.parametrize("end", ["failure", "expiry", "timeout", "fatal"])
@pytest.mark.parametrize(
    ("format_version", "has_started", "status"), [(9, True, Status.CANCELLED), (9, False, Status.DEAD), (8, True, Status.DEAD)]
)
def test_a_job_leaves_no_dead_letter_once_its_successor_has_started(end, format_version, has_started, status):
    group = EngineGroup()
    group.state.format = format_version
    old = group.claim(must(group.do(replace(keyed("old"), spec=encode_spec(JobSpec(max_attempts=1))))))
    new = must(group.do(keyed("new")))
    if has_started:
        group.do(a_completion(group.claim(new)))
    assert must(group.do(a_completion(old, Outcome.FATAL_FAILURE) if end == "fatal" else ENDS[end](old))).status == status
    assert bool(group.do(c.Redrive(old.job_id, old.tenant)).refusal) == (status is Status.CANCELLED)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_job_whose_successor_has_not_started_is_retried(is_cancelled):
    group = EngineGroup()
    old = group.claim(must(group.do(keyed("old"))))
    new = must(group.do(keyed("new", delay_ms=MONTH_MS)))
    if is_cancelled:
        group.do(c.Cancel(new.job_id, new.tenant))
    assert group.claim(must(group.do(ENDS["failure"](old)))).attempt == 2


def test_keep_does_not_rely_on_a_job_that_gets_no_further_attempt():
    group = EngineGroup()
    group.claim(must(group.do(keyed("old"))))
    group.do(a_completion(group.claim(must(group.do(keyed("new"))))))
    assert group.do(keyed("third", on_conflict=OnConflict.KEEP)).state is not None


def test_a_flow_that_starts_ends_the_retries_of_the_job_that_it_replaced():
    group = EngineGroup()
    old = group.claim(must(group.do(keyed("old"))))
    group.do(keyed("new", graph=encode_graph([FlowTaskDefinition("step", "q", encode_spec(JobSpec()))])))
    assert must(group.do(ENDS["failure"](old))).status == Status.CANCELLED


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_random_stories_start_the_last_request_last_across_the_format_switch(seed):
    """The model: after the switch, a request touches only its task, and no job starts after a later request of its task has."""
    rng, group = random.Random(seed), EngineGroup()
    group.state.format = 7
    requests, last_started, start_count = {}, {}, 0  # requests: job id -> (task, number, whether it was made on format 8)
    for number in range(400):
        if number == 60:
            group.do(c.RaiseFormat(8))
        group.advance(rng.choice((0, 5)))
        group.fire()
        unfinished = [job for job in map(group.state_of, requests) if not is_final(job)]
        job = rng.choice(unfinished) if unfinished and rng.random() < 0.75 else None
        if job is None:
            task = rng.choice(("send", "index"))
            reply = group.do(keyed(f"job{number}", task, delay_ms=rng.choice((0, 0, 10))))
            requests[reply.state.job_id] = (task, number, number >= 60)
            assert number < 60 or all(requests[job_id][0] == task for job_id in reply.others)
        elif job.status == Status.RUNNING:
            group.do(rng.choice((a_completion, *ENDS.values()))(job))
        elif group.do(c.Claim([(job.job_id, 0)], 45_000, "w")).states != (None,):
            task, order, is_new = requests[job.job_id]
            assert order >= last_started.get(task, 0)
            last_started[task], start_count = order if is_new else 0, start_count + 1
    assert start_count > 40
