"""Every log entry has a bound on the work that it causes."""

from collections import Counter
from typing import get_args, get_origin

import msgspec
import pytest

from tests.harness.node import open_test_node
from tests.support.scheduling import scheduling
from wheelsched.engine import schedules
from wheelsched.model import keys
from wheelsched.model.command_traits import CONSTANT_WORK
from wheelsched.model.commands import AnyCommand, Claim
from wheelsched.model.effects import JobsChanged
from wheelsched.model.rows import decode_course
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.log_entry_budget import WEIGHED, WORK_MAX

ONE_GROUP = {"cluster": {"group_count": 1}}


@pytest.fixture
def entries(monkeypatch):
    """For each applied entry, how many jobs it changed, by cause."""
    seen, on_effects = [], Dispatcher.on_effects

    def record(self, group, effects):
        seen.append(Counter())
        for effect in effects:
            if isinstance(effect, JobsChanged):
                seen[-1][effect.cause] += len(effect.afters)
        on_effects(self, group, effects)

    monkeypatch.setattr(Dispatcher, "on_effects", record)
    return seen


def test_every_command_is_weighed_or_declared_to_cause_constant_work():
    assert set(get_args(AnyCommand)) == WEIGHED | CONSTANT_WORK
    assert WEIGHED.isdisjoint(CONSTANT_WORK)


def test_a_command_that_carries_a_list_or_a_limit_is_weighed():
    for command in CONSTANT_WORK:
        for field in msgspec.structs.fields(command):
            kinds = {get_origin(field.type), *map(get_origin, get_args(field.type))}
            assert list not in kinds and field.name != "limit", f"{command.__name__}.{field.name}"


@pytest.mark.slow
@pytest.mark.parametrize("task_count", [0, 8])
async def test_the_catch_up_after_an_outage_is_spread_over_many_entries(entries, task_count):
    template = {"queue": "q"} | ({"tasks": {f"t{number}": {} for number in range(task_count)}} if task_count else {})
    async with scheduling("2026-03-25T12:00:00Z", settings=ONE_GROUP) as api:
        for number in range(4):
            await api.put(f"s{number}", cron="* * * * *", missed_runs={"policy": "run_all"}, job_template=template)
        entries.clear()
        await api.node.crash()
        api.node.clock.advance(ms=100 * 60_000 + 30_000)
        await api.node.open()

    created = [entry["create"] for entry in entries]
    assert sum(created) == 4 * 100 * (1 + task_count)
    assert max(created) <= WORK_MAX


@pytest.mark.slow
async def test_a_burst_of_claims_is_spread_over_several_entries(entries):
    async with open_test_node(settings=ONE_GROUP) as node:
        jobs = [(reply.state.job_id, 0) for reply in await node.create_many([{}] * 2_000)]
        await node.node.replicas.propose_many([(0, Claim(jobs[start : start + 100], 30_000)) for start in range(0, 2_000, 100)]).future
    assert [entry["claim"] for entry in entries if entry["claim"]] == [1_600, 400]


@pytest.mark.slow
async def test_replacing_the_jobs_of_many_keys_is_spread_over_several_entries(entries):
    async with scheduling(settings=ONE_GROUP) as api:
        jobs = [{"queue": "q", "job_key": f"k{number}"} for number in range(6)]
        await api.good("POST", "/v1/jobs:batch", {"jobs": jobs * 90})
        await api.good("POST", "/v1/jobs:batch", {"jobs": [job | {"on_conflict": "replace"} for job in jobs]})
    assert [entry["cancel"] for entry in entries if entry["cancel"]] == [180, 180, 180]


async def test_a_schedule_counts_a_bounded_number_of_redriven_runs(monkeypatch):
    monkeypatch.setattr(schedules.overlap, "_ADOPTED_MAX", 3)
    async with open_test_node(settings=ONE_GROUP) as node:
        await node.put_schedule("s", overlap="forbid")
        dead = []
        for _ in range(5):
            await node.start_run("s")
            (job,) = await node.claim()
            dead.append(await node.complete(job, "fatal_failure"))
        for job in dead:
            await node.redrive(job)

        assert len(decode_course(node.store.get(keys.SCHEDULES, keys.course_key(0, "default", "s"))).runs) == 3
        for job in await node.claim(jobs_max=5):
            await node.complete(job)
        assert [await node.status(job) for job in dead] == ["SUCCEEDED"] * 5
