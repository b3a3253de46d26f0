"""Jobs wait on three real nodes, while their signals come early, late, twice, and during failovers and deployments.

The worker, its record and the rules are the drill's. All jobs first sleep in the wait `approved`. Then a share of them is approved during
each disturbance, and goes on to the wait `paid`, whose signal comes as the job's plan says.
"""

import asyncio
import os
import random
from collections import Counter, defaultdict
from contextlib import ExitStack
from itertools import batched, cycle

import pytest

from tests.drill.audit import Evidence, repeats_have_causes, waits_ended_in_one_way
from tests.drill.record import FOLDER_VARIABLE, Record
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.forks import sdk_fork_server
from wheelsched.client import AsyncClient, Client, NewJob, RetryPolicy
from wheelsched.core.errors import OutcomeUnknown, Unavailable, WaitEnded

DAY_S, SHORT_S = 86_400, 1
STUCK_S = 600
# The timeout of `paid` in each plan, and what that wait may give.
PLANS = {
    "early": (SHORT_S, {"early"}),
    "unwinding": (DAY_S, {"unwinding"}),
    "twice": (DAY_S, {"one", "other"}),
    "racing": (SHORT_S, {"racing", None}),
    "late": (SHORT_S, {None}),
}
# Only a killed worker or a lost lease uses an attempt.
RETRY = RetryPolicy(delays_s=[0], max_attempts=50)
WORKER = ("wheelsched.worker", "tests.drill.programs.scripted_worker:app")


class Site:
    """Three nodes and two workers. Each disturbance returns once all of them have been started again."""

    def __init__(self, folder, stack):
        self.cluster, self.record = ClusterProcesses(folder, group_count=4, settings={"scheduler.audit_interval_s": 1}), Record(folder)
        self.urls = [node.url for node in self.cluster.nodes.values()]
        self._stack = stack
        stack.callback(self.cluster.kill)
        self.cluster.start()
        self._workers = [self._start_worker() for _ in range(2)]

    def _start_worker(self):
        folder = self.record.folder
        own = {"WHEELSCHED_URL": ",".join(self.urls), FOLDER_VARIABLE: str(folder), "DRILL_QUEUE": "orders", "DRILL_TRIAL": "orders"}
        worker = sdk_fork_server().start(WORKER, os.environ | own, folder / "workers.log")
        self._stack.callback(worker.kill)
        return worker

    def busiest_node(self):
        return self.cluster.nodes[max(self.cluster.names, key=lambda name: len(self.cluster.led_by(name)))]

    def kill_leader(self, node):
        node.kill()
        node.start()
        self.cluster.wait_ready()

    def deploy(self, node):
        old, self._workers = self._workers, [self._start_worker() for _ in self._workers]
        for worker in old:
            worker.terminate()
        node.terminate(STUCK_S)
        node.start()
        self.cluster.wait_ready()
        for worker in old:
            worker.wait(STUCK_S)

    def kill_leader_and_worker(self, node):
        self._workers.pop(0).kill()
        self._workers.append(self._start_worker())
        self.kill_leader(node)


class Sender:
    """Sends each job's signals as its plan says, and records the responses."""

    def __init__(self, client, record):
        self._client, self._record, self._rng = client, record, random.Random(1)
        self._seen = defaultdict(asyncio.Event)

    async def follow_record(self):
        since = 0
        while True:
            for event in self._record.events(since):
                self._seen[event.kind, event.job, event.name].set()
                since += 1
            await asyncio.sleep(0.005)

    async def signal(self, job_id, name, value):
        is_accepted = None
        while is_accepted is None:
            try:
                is_accepted = await self._client.jobs.signal(job_id, name, value)
            except WaitEnded:
                is_accepted = False
            except (Unavailable, OutcomeUnknown):
                await asyncio.sleep(0.2)
        self._record.add("signalled", job=job_id, name=name, value=value, is_accepted=is_accepted)

    async def play(self, job_id, plan, delay_s):
        await asyncio.sleep(delay_s)
        if plan == "early":
            await self.signal(job_id, "paid", plan)
        await self.signal(job_id, "approved", "yes")
        await self._seen["waited" if plan == "late" else "waiting", job_id, "paid"].wait()
        if plan == "racing":
            await asyncio.sleep(self._rng.uniform(0.8, 1.2) * SHORT_S)
        values = ("one", "other", "one") if plan == "twice" else (plan,)
        await asyncio.gather(*(self.signal(job_id, "paid", value) for value in values))


async def signal_during_disturbances(site, plans, round_count):
    """Spread each round's approvals over some time, and disturb the site in the middle of it."""
    disturbances = cycle([site.kill_leader, site.deploy, site.kill_leader_and_worker])
    async with asyncio.timeout(STUCK_S), AsyncClient(site.urls) as client, asyncio.TaskGroup() as tasks:
        sender = Sender(client, site.record)
        following = tasks.create_task(sender.follow_record())
        for share, disturb in zip(batched(plans.items(), -(-len(plans) // round_count), strict=False), disturbances, strict=False):
            node, spread_s = await asyncio.to_thread(site.busiest_node), 2 * SHORT_S + len(share) / 100
            playing = [tasks.create_task(sender.play(*job, spread_s * number / len(share))) for number, job in enumerate(share)]
            await asyncio.sleep(0.6 * spread_s)
            await asyncio.to_thread(disturb, node)
            await asyncio.wait(playing)
        following.cancel()


# Even the small size has enough sleepers in each group for their timers to go to disk.
@pytest.mark.timeout(3 * STUCK_S)
@pytest.mark.parametrize(("job_count", "round_count"), [(400, 3), pytest.param(2_000, 6, marks=pytest.mark.soak)])
def test_each_wait_gets_its_accepted_signal_or_else_a_timeout_and_no_saved_step_repeats(tmp_path, job_count, round_count):
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        client = stack.enter_context(Client(site.urls, retries=100))

        def wait_for_all(what, holds):
            site.cluster.wait(what, lambda: sum(map(holds, client.jobs.iterate(queue="orders"))) == job_count, STUCK_S, pause_s=1)

        names = [name for name, _ in zip(cycle(PLANS), range(job_count), strict=False)]
        scripts = [{"waits": {"approved": DAY_S, "paid": PLANS[name][0]}} for name in names]
        jobs = client.jobs.create_many([NewJob("orders", script, labels={"task": "waiting"}, retry=RETRY) for script in scripts])
        plans = {job.job_id: name for job, name in zip(jobs, names, strict=True)}
        wait_for_all("all jobs sleep", lambda job: job.waiting_for == "approved")
        asyncio.run(signal_during_disturbances(site, plans, round_count))
        wait_for_all("all jobs finish", lambda job: job.finished_at is not None)
        assert Counter(job.status for job in client.jobs.iterate(queue="orders")) == {"SUCCEEDED": job_count}

    for job_id in plans:
        site.record.add("waits_due", job=job_id, names=["approved", "paid"])
    evidence = Evidence(site.record.events(), [])
    assert [*waits_ended_in_one_way(evidence), *repeats_have_causes(evidence)] == []
    results = {event.job: event.value for event in evidence.of_kind["waited"] if event.name == "paid"}
    outcomes = Counter((plans[job_id], value) for job_id, value in results.items())
    assert [(name, value) for name, value in outcomes if value not in PLANS[name][1]] == []
    assert [fault for node in site.cluster.nodes.values() for fault in node.log_faults()] == []
    print(f"{dict(outcomes)}; {len(evidence.of_kind['signalled'])} signals; {len(evidence.of_kind['started'])} runs")
