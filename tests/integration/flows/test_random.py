"""Flows under chance: random stories against an obvious model, and leaders killed under them.

At full size: `FLOW_STORIES=1000 FLOW_KILLS=200 pytest tests/integration/flows/test_random.py --timeout 0`.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import astuple

from tests.harness.flows import ENDS_A_KILL, check_one_job_a_task, flows_for
from tests.harness.http import call
from tests.harness.process import share, size
from tests.harness.socket_cluster import cluster_of, in_memory, is_settled
from tests.support.builders import EngineGroup, a_completion, a_create, must
from wheelsched.core.errors import WheelschedError
from wheelsched.model import keys
from wheelsched.model.commands import AnyCommand, Cancel, ClearTasks, CreateFlow, Redrive, Reply, WipeTenant
from wheelsched.model.flows import (
    BLOCKED,
    NOT_NEEDED,
    STARTED,
    UPSTREAM_FAILED,
    FlowTaskDefinition,
    FlowTaskProgressRecord,
    decode_flow,
    encode_graph,
    flow_key,
)
from wheelsched.model.rows import JobSpec, encode_spec, status_of
from wheelsched.model.states import FLOW_MOVES, MOVES, Outcome, Status

STORIES, KILLS = size("FLOW_STORIES", share(100)), size("FLOW_KILLS", 4)
SPEC = encode_spec(JobSpec())
LEGAL = {*MOVES, *FLOW_MOVES}


class Model:
    """All statuses are computed anew from what has started or ended."""

    def __init__(self, tasks: list[FlowTaskDefinition], order: list[int]) -> None:
        self.tasks, self.order = tasks, order  # each stands behind those it comes after
        self.known: dict[int, int] = {}

    def statuses(self) -> list[int]:
        now = dict(self.known)
        for place in (place for place in self.order if place not in self.known):
            before = [now[earlier] for earlier in self.tasks[place].after]
            task, failures = self.tasks[place], set(before) - {Status.SUCCEEDED, BLOCKED, STARTED, NOT_NEEDED}
            if not task.when_ended and failures:
                now[place] = UPSTREAM_FAILED
            elif BLOCKED in before or STARTED in before:
                now[place] = BLOCKED
            elif (task.when_failed and not failures) or (not task.when_ended and NOT_NEEDED in before):
                now[place] = NOT_NEEDED
            else:
                now[place] = self.known[place] = STARTED
        return [now[place] for place in range(len(now))]

    def clear(self, named: list[int], following: bool) -> bool:
        chosen = set(named) or {place for place, status in self.known.items() if status not in (Status.SUCCEEDED, STARTED)}
        for place in self.order if named and following else ():
            if chosen.intersection(self.tasks[place].after):
                chosen.add(place)
        if any(self.known.get(place) == STARTED for place in chosen):
            return False
        self.known = {place: status for place, status in self.known.items() if place not in chosen}
        self.withdraw()
        return True

    def withdraw(self) -> None:
        """Forget the tasks whose `when` condition no longer holds, unless they have succeeded. No task is leased between steps."""
        for place in self.order:
            task, status = self.tasks[place], self.known.get(place, Status.SUCCEEDED)
            if task.when_ended and status != Status.SUCCEEDED:
                now = Model(self.tasks, self.order)
                now.known = dict(self.known)
                statuses = now.statuses()
                before = {statuses[earlier] for earlier in task.after}
                is_needless = task.when_failed and before <= {Status.SUCCEEDED, BLOCKED, STARTED, NOT_NEEDED}
                if is_needless or (status == STARTED and before & {BLOCKED, STARTED}):
                    del self.known[place]


class OneFlow(EngineGroup):
    def __init__(self, tasks: list[FlowTaskDefinition]) -> None:
        super().__init__(keeps_cache=False)
        self.flow = must(self.do(CreateFlow(*astuple(a_create(graph=encode_graph(tasks))))))

    def check(self) -> None:
        """Rows are checked once, at the end of a story: that reads them all."""

    def do(self, command: AnyCommand) -> Reply:
        reply = super().do(command)
        for cause, before, after in self.changes():
            assert not (before and after) or (status_of(before, self.now_ms), cause, status_of(after, self.now_ms)) in LEGAL
        return reply

    def tasks(self) -> list[FlowTaskProgressRecord]:
        return decode_flow(self.reader.families[keys.SCHEDULES][flow_key(self.group, self.flow.job_id)]).tasks


def story(rng: random.Random) -> None:
    count = rng.choice((3, 8, 20, rng.randint(1, 200)))
    order = rng.sample(range(count), count)
    after = {place: tuple(rng.sample(order[:rank], min(rank, rng.randint(0, 3)))) for rank, place in enumerate(order)}
    whens = [rng.choices(("succeeded", "ended", "failed"), (6, 2, 2 * bool(after[place])))[0] for place in range(count)]
    graph = [
        FlowTaskDefinition(str(n), "q", SPEC, after[n], when != "succeeded", when_failed=when == "failed") for n, when in enumerate(whens)
    ]
    model, group = Model(graph, order), OneFlow(graph)
    flow_id, meddlings, cancelled_version = group.flow.job_id, rng.randint(0, 6), 0
    last_ends: dict[int, tuple[bytes, bool]] = {}
    while True:
        statuses, tasks, flow = model.statuses(), group.tasks(), group.stored(group.flow)
        assert flow is not None and [task.status for task in tasks] == statuses
        started = [place for place, status in enumerate(statuses) if status == STARTED]
        failed = Status.CANCELLED if flow.version == cancelled_version else Status.DEAD
        has_succeeded = set(statuses) <= {Status.SUCCEEDED, NOT_NEEDED}
        assert group.seen(flow) == (Status.RUNNING if started else Status.SUCCEEDED if has_succeeded else failed)
        assert len(group.reader.families[keys.JOBS]) == len(started) + bool(started), "one unfinished job for each, and no other"
        group.advance(1)
        if started and (not meddlings or rng.random() > 2 / count):
            place, is_good = rng.choice(started), rng.random() < 0.85
            job = group.state_of(tasks[place].job_id)
            assert job is not None
            last_id, was_good = last_ends.get(place, (b"", True))
            assert (job.job_id != last_id) == was_good, "a key stands for one success"
            must(group.do(a_completion(group.claim(job), Outcome.SUCCEEDED if is_good else Outcome.FATAL_FAILURE)))
            model.known[place], last_ends[place] = Status.SUCCEEDED if is_good else Status.DEAD, (job.job_id, is_good)
            continue
        if (meddlings := meddlings - 1) < 0:
            break
        if Status.DEAD in statuses and rng.random() < 0.3:
            place = statuses.index(Status.DEAD)
            before = {statuses[earlier] for earlier in graph[place].after}
            is_in_order = not before & {BLOCKED, STARTED} and (graph[place].when_ended or before <= {Status.SUCCEEDED})
            refusal = "job-finished" if flow.status == Status.CANCELLED else "" if is_in_order else "task-running"
            assert group.do(Redrive(tasks[place].job_id, "acme")).refusal == refusal
            if not refusal:
                model.known[place] = STARTED
                model.withdraw()
        elif started and rng.random() < 0.2:
            cancelled_version = must(group.do(Cancel(flow_id, "acme"))).version
            model.known |= {place: Status.CANCELLED for place, status in enumerate(statuses) if status in (BLOCKED, STARTED)}
        else:
            named, following = rng.sample(order, min(count, rng.randint(0, 2))), rng.random() < 0.5
            reply = group.do(ClearTasks(flow_id, "acme", list(map(str, named)) or None, following))
            assert reply.refusal == ("" if model.clear(named, following) else "task-running")
    EngineGroup.check(group)


@pytest.mark.slow
def test_random_graphs_outcomes_and_clears_give_the_statuses_of_the_model() -> None:
    for seed in range(STORIES):
        print("seed", seed)
        story(random.Random(seed))


@pytest.mark.parametrize("queue", ["before-the-flows", "then-the-tasks"])
def test_a_flow_of_which_a_deleted_tenant_has_lost_a_part_ends_no_node(queue: str) -> None:
    group = OneFlow(
        [FlowTaskDefinition("a", queue, SPEC), FlowTaskDefinition("b", queue, SPEC), FlowTaskDefinition("c", queue, SPEC, (1,), True)]
    )
    second = group.tasks()[1].job_id
    for command in (WipeTenant("acme", 1), Cancel(second, "acme"), Cancel(group.flow.job_id, "acme"), WipeTenant("acme")):
        group.do(command)
    assert not group.reader.families[keys.STATE] and not group.reader.families[keys.SCHEDULES]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_every_task_has_one_job_though_leaders_are_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Five flows of ten tasks for two kills. A node dies at a random turn of the loop while an end is on its way through the log."""
    names, rng, flows = ("n1", "n2", "n3"), random.Random(1), flows_for(KILLS)
    in_memory(monkeypatch).kept.update(dict.fromkeys(names))
    async with cluster_of(*names) as cluster:

        async def claim(name: str) -> Any:
            found = await call(cluster.nodes[name], "POST", "/v1/queues/tasks:claim", {"max": ENDS_A_KILL, "lease_s": 5, "wait_s": 8})
            return [{"token": job["lease_token"], "outcome": "succeeded"} for job in found["jobs"]]

        async def complete(name: str, completions: Any) -> None:
            with suppress(WheelschedError):
                await call(cluster.nodes[name], "POST", "/v1/attempts:complete", {"completions": completions})

        await call(cluster.nodes["n1"], "POST", "/v1/jobs:batch", {"jobs": flows})
        for _ in range(KILLS):
            victim = max(names, key=lambda name: len(cluster.nodes[name].dispatcher.led))
            other = rng.choice([name for name in names if name != victim])
            ending = asyncio.create_task(complete(other, await claim(other)))
            for _ in range(rng.randrange(40)):
                await asyncio.sleep(0)
            assert cluster.nodes[victim].metrics.audit_repairs == 0
            await cluster.kill(victim)
            await ending
            await cluster.start(victim, names)
            await cluster.wait(lambda view: is_settled(view) and all(member.is_up for member in view.members), victim)
        while completions := await claim("n1"):
            assert [await node.dispatcher.audit.sweep() for node in cluster.nodes.values()] == [0, 0, 0]
            await complete("n2", completions)
        jobs, query = [], ""
        while query != "&cursor=None":
            page = await call(cluster.nodes["n3"], "GET", f"/v1/jobs?limit=1000{query}")
            jobs += page["jobs"]
            query = f"&cursor={page['next_cursor']}"
    check_one_job_a_task(jobs, len(flows))
