"""Whole clusters with sick and dead nodes: where the leaderships and replicas end up, and what the operator is told."""

import asyncio
import itertools
from contextlib import asynccontextmanager

import pytest
from multidict import CIMultiDict
from structlog.testing import capture_logs

from tests.harness.calling import OK, REFUSED, Calling
from tests.harness.http import Body
from tests.harness.risks import risk_details
from tests.harness.socket_cluster import metrics_of
from tests.harness.virtual_zones import open_zones
from wheelsched.api.executor_api import ExecutorRequestHandler
from wheelsched.cli.callbacks import _cells
from wheelsched.cluster.membership import node_health, planner, reconciler
from wheelsched.core.ids import format_job_id
from wheelsched.model.keys import META_GROUP

pytestmark = pytest.mark.virtual_time


@pytest.fixture
def eager_balancing(monkeypatch):
    monkeypatch.setattr(planner, "YOUNG_MS", 0)
    monkeypatch.setattr(reconciler, "UNEVEN_MS", 1_000)
    monkeypatch.setattr(node_health, "PROBATION_MS", 6_000)


@asynccontextmanager
async def running(*coroutines):
    async with asyncio.TaskGroup() as group:
        tasks = list(map(group.create_task, coroutines))
        yield
        for task in tasks:
            task.cancel()


async def keep_writing(cluster):
    while True:
        await cluster.call(cluster.names[-1], "POST", "/v1/jobs:batch", {"jobs": [{"queue": "later", "delay_s": 9_000}] * 6})
        await asyncio.sleep(0.3)


def leaders(cluster):
    return {group: name for name, node in cluster.nodes.items() for group in cluster.groups if node.replicas.leads(group)}


def terms(cluster):
    return [max(node.replicas.term_of(group) for node in cluster.nodes.values()) for group in cluster.groups]


async def degraded(cluster):
    """Return the overview's description of each degraded node, by name."""
    trouble = (await cluster.call(cluster.names[-1], "GET", "/v1/overview"))["trouble"]
    return {found["detail"].split()[1]: found["detail"] for found in trouble if found["code"] == "node-degraded"}


async def wait_evacuated(cluster, *names, within_s=8):
    def is_evacuated():
        return sum(name not in names for name in leaders(cluster).values()) == len(cluster.groups)

    assert not is_evacuated()
    await cluster.until(is_evacuated, "sick_nodes_lead_nothing", within_s=within_s)


async def assert_no_election(cluster, seconds):
    before = terms(cluster)
    await asyncio.sleep(seconds)
    assert terms(cluster) == before


@pytest.mark.usefixtures("eager_balancing")
async def test_a_node_with_a_slow_disk_leads_nothing_until_it_is_well_even_if_it_was_the_judge():
    async with open_zones(3, 6) as cluster, running(keep_writing(cluster)):
        sick = leaders(cluster)[META_GROUP]
        cluster.disks[sick].extra_delay_ms = 150
        with capture_logs() as logs:
            await wait_evacuated(cluster, sick)
            await asyncio.sleep(2)
        (slow,) = [line for line in logs if line["event"] == "disk_slow"]
        assert slow["fsync_takes_ms"] >= 150 and slow["groups_handed_over"] > 0
        assert "its fsyncs take 15" in (await degraded(cluster))[sick]
        assert [name for name, node in cluster.nodes.items() if (await metrics_of(node))["node_degraded"]] == [sick]
        assert any(
            f"{sick} is degraded" in warning for warning in risk_details(await cluster.call(sick, "GET", "/v1/cluster"), "node-degraded")
        )
        await asyncio.sleep(8)
        cluster.disks[sick].extra_delay_ms = 0
        await assert_no_election(cluster, 5)
        await cluster.until(lambda: sick in leaders(cluster).values(), "a_recovered_node_leads", within_s=10)
        assert not await degraded(cluster)


@pytest.mark.usefixtures("eager_balancing")
async def test_leaderships_settle_when_a_node_is_slow_on_and_off():
    async with open_zones(3, 3) as cluster, running(keep_writing(cluster)):
        sick, history = leaders(cluster)[0], []
        for _ in range(5):
            for cluster.disks[sick].extra_delay_ms, seconds in ((150, 5), (0, 11)):
                await asyncio.sleep(seconds)
            history.append((sick in leaders(cluster).values(), terms(cluster)))
        assert history[0][0], "it leads again after its first illness"
        assert history[2:] == [(False, terms(cluster))] * 3


@pytest.mark.usefixtures("eager_balancing")
async def test_leaderships_settle_when_two_of_five_nodes_are_slow():
    async with open_zones(5, 5) as cluster, running(keep_writing(cluster)):
        sick = sorted(set(leaders(cluster).values()))[:2]
        for name in sick:
            cluster.disks[name].extra_delay_ms = 150
        await wait_evacuated(cluster, *sick)
        await asyncio.sleep(6)
        await assert_no_election(cluster, 12)
        assert sorted(await degraded(cluster)) == sick


@pytest.mark.parametrize("slow_count", [2, 3])
async def test_nothing_moves_when_most_nodes_are_slow(slow_count):
    async with open_zones(3, 3) as cluster, running(keep_writing(cluster)):
        for name in cluster.names[:slow_count]:
            cluster.disks[name].extra_delay_ms = 300
        await assert_no_election(cluster, 15)
        assert not await degraded(cluster)


async def test_a_write_takes_about_two_fsyncs_when_all_disks_are_slow():
    """One is the fsync that is already running."""

    async def create_after(delay_s):
        await asyncio.sleep(delay_s)
        began_s = cluster.loop.time()
        await cluster.call("n01", "POST", "/v1/jobs", {"queue": "q", "delay_s": 900})
        return cluster.loop.time() - began_s

    async with open_zones(3, 6) as cluster:
        for disk in cluster.disks.values():
            disk.extra_delay_ms = 100
        assert max(await asyncio.gather(*(create_after(number / 100) for number in range(200)))) < 0.27


async def test_a_hanging_fsync_costs_an_election_without_waiting_for_a_judgement():
    async with open_zones(3, 3) as cluster, running(keep_writing(cluster)):
        cluster.disks["n01"].extra_delay_ms = 20_000
        await wait_evacuated(cluster, "n01", within_s=2.5)


async def test_a_throttled_node_is_degraded():
    async def throttle():
        while True:
            cluster.loop.pause(1)
            try:
                await asyncio.sleep(0.095)
            finally:
                cluster.loop.resume(1)
            await asyncio.sleep(0.005)

    async with open_zones(3, 3) as cluster, running(throttle()):
        await wait_evacuated(cluster, "n01")
        assert "its event loop runs" in (await degraded(cluster))["n01"]


async def test_a_silent_callback_process_degrades_its_node_but_a_starting_one_does_not():
    async with open_zones(3, 3) as cluster:
        cluster.nodes["n01"].vitals.watch_executors(lambda: 0)
        await assert_no_election(cluster, 10)
        cluster.nodes["n01"].vitals.watch_executors(lambda: 7)
        await wait_evacuated(cluster, "n01")
        assert "callback process" in (await degraded(cluster))["n01"]


async def test_a_callback_process_without_a_free_slot_does_not_degrade_its_node():
    """Such a process claims nothing, and only polls for the batches of sinks."""

    async def poll(node):
        session = Calling(node, lambda *_: OK).service
        api = ExecutorRequestHandler(node, session)
        node.vitals.watch_executors(lambda: session.request_count)
        while True:
            await api.handle("POST", "/v1/batches:take", CIMultiDict(), Body(b"{}"))

    async with open_zones(3, 3) as cluster, running(poll(cluster.nodes["n01"])):
        await assert_no_election(cluster, 15)
        assert not await degraded(cluster)


async def test_a_stopping_node_does_not_hand_its_groups_to_a_degraded_one():
    async with open_zones(3, 3) as cluster:
        cluster.nodes["n01"].vitals.watch_executors(lambda: 7)
        await wait_evacuated(cluster, "n01")
        won = cluster.nodes["n01"].metrics.elections
        cluster.nodes["n02"].stop()
        await wait_evacuated(cluster, "n01", "n02")
        assert cluster.nodes["n01"].metrics.elections == won


async def test_a_stopping_node_does_not_hand_its_groups_to_a_drained_one():
    async with open_zones(3, 3) as cluster:
        for drained, stopping in (("n01", "n02"), ("n02", "n01")):
            await cluster.call("n03", "POST", f"/v1/cluster/nodes/{drained}:drain")
            await cluster.call("n03", "POST", "/v1/cluster/groups/0:transfer", {"to": stopping})
            await asyncio.sleep(3)
            won = cluster.nodes[drained].metrics.elections
            await cluster.upgrade(stopping)
            assert cluster.nodes[drained].metrics.elections == won
            address = cluster.address(drained)
            await cluster.call("n03", "POST", "/v1/cluster/nodes", {"id": drained, "http": address.http, "peer": address.peer})


async def test_nodes_that_finish_their_calls_together_do_not_keep_passing_groups_around(monkeypatch):
    async with open_zones(3, 3) as cluster:
        queues, stopping = [node.dispatcher.callbacks for node in cluster.nodes.values()], []
        monkeypatch.setattr(type(queues[0]), "is_finishing_calls", property(stopping.__contains__))
        for queue in queues:
            stopping.append(queue)
            await asyncio.sleep(0.7)
        before = sum(terms(cluster))
        await asyncio.sleep(8)
        assert sum(terms(cluster)) - before <= 12 * len(cluster.groups)


async def test_draining_one_of_three_nodes_gives_a_degraded_one_no_groups():
    async with open_zones(3, 6) as cluster, running(keep_writing(cluster)):
        cluster.disks["n01"].extra_delay_ms = 150
        await wait_evacuated(cluster, "n01")
        await cluster.call("n03", "POST", "/v1/cluster/nodes/n02:drain")
        await asyncio.sleep(5)
        assert "after 30 s without symptoms" in (await degraded(cluster))["n01"]
        assert set(leaders(cluster).values()) == {"n03"}


async def run_jobs(cluster, name, count):
    """Create jobs that are due together, and claim all of them."""
    for _ in range(count // 100):
        await cluster.call(name, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", "delay_s": 1}] * 100})
    async with asyncio.timeout(20):
        while count:
            count -= len((await cluster.call(name, "POST", "/v1/queues/q:claim", {"max": 100, "wait_s": 5, "lease_s": 900}))["jobs"])


async def test_a_burst_on_healthy_nodes_degrades_none():
    async with open_zones(3, 3) as cluster:
        await asyncio.gather(run_jobs(cluster, "n01", 3_000), assert_no_election(cluster, 8))
        assert not any(node.membership.reconciler.health.records for node in cluster.nodes.values())


# Callback hosts.


@asynccontextmanager
async def calling(cluster, hosts, is_blocked):
    """Keep creating callbacks for the (tenant, host) pairs, and yield each node's executor. `is_blocked` takes a node and a host."""
    executors = {
        name: Calling(node, lambda host, *_, name=name: REFUSED if is_blocked(name, host) else OK) for name, node in cluster.nodes.items()
    }

    async def produce():
        for tenant, host in itertools.cycle(hosts):
            await executors["n03"].create(host, tenant=tenant, count=3)
            await asyncio.sleep(0.5 / len(hosts))

    async with running(produce(), *(executor.run() for executor in executors.values())):
        yield executors


async def test_the_callbacks_of_a_node_without_egress_are_sent_by_the_others():
    hosts = [("default", "a.example"), ("other", "b.example")]
    async with open_zones(3, 3) as cluster, calling(cluster, hosts, lambda name, _: name == "n01") as executors:
        await wait_evacuated(cluster, "n01")
        assert "cannot connect to callback hosts" in (await degraded(cluster))["n01"]
        failed = {call.job_id for call in executors["n01"].calls}
        await cluster.until(lambda: failed <= {call.job_id for name in ("n02", "n03") for call in executors[name].calls}, "all_are_sent")


async def test_one_tenants_unreachable_hosts_move_nothing_but_the_node_is_named():
    hosts = [("default", "a.example"), ("default", "b.example"), ("other", "well.example"), ("third", "down.example")]

    def is_blocked(name, host):
        return host == "down.example" or (name == "n01" and host != "well.example")

    async with open_zones(3, 3) as cluster, calling(cluster, hosts, is_blocked) as executors:
        await assert_no_election(cluster, 12)
        targets = (await cluster.call("n02", "GET", "/v1/targets"))["targets"]
        assert [target["unreachable_from"] for target in targets] == [["n01"], ["n01"]]
        assert _cells(targets[0])[1].endswith(" (unreachable from n01)")
        job_id = next(call.job_id for call in executors["n01"].calls if call.host == "a.example")
        reasons = (await cluster.call("n02", "GET", f"/v1/jobs/{format_job_id(job_id)}/waiting"))["reasons"]
        assert "node n01 cannot connect to http://a.example:80" in reasons[-1]["detail"]


async def test_a_host_that_goes_down_and_comes_back_is_blamed_on_no_node():
    down = set()
    async with open_zones(3, 3) as cluster, calling(cluster, [("default", "a.example")], lambda _, host: host in down):
        for seconds in (3, 10, 10):
            for _ in range(seconds):
                await assert_no_election(cluster, 1)
                assert not any("unreachable_from" in target for target in (await cluster.call("n02", "GET", "/v1/targets"))["targets"])
            down ^= {"a.example"}


# Dead nodes.


def voters(info):
    return {group["group"]: {replica["node"] for replica in group["replicas"] if replica["role"] == "voter"} for group in info["groups"]}


def groups_on(info, name):
    return {group for group, names in voters(info).items() if name in names}


async def test_a_dead_nodes_replicas_are_replaced_so_that_a_second_death_stops_no_job():
    async with open_zones(5, 4, replace_after_s=10) as cluster:
        before = await cluster.settle("n05")
        assert groups_on(before, "n01") & groups_on(before, "n03") - {"meta"}
        await cluster.call("n05", "POST", "/v1/jobs:batch", {"jobs": [{"queue": "early"}] * 50})
        await cluster.kill("n01")
        await asyncio.sleep(8)
        assert voters(await cluster.settle("n05")) == voters(before)
        after = await cluster.settle("n05", lambda info: groups_on(info, "n01") <= {"meta"})
        assert all(sorted(map(cluster.zone_of, names)) == ["a", "b", "c"] for group, names in voters(after).items() if group != "meta")
        await cluster.kill("n03")
        await asyncio.sleep(3)
        await run_jobs(cluster, "n05", 100)
        assert (await cluster.call("n05", "GET", "/v1/demand?queue=early"))["due"] == 50


async def test_a_replaced_voter_of_the_meta_group_returns_without_a_command():
    async with open_zones(6, 4, replace_after_s=3) as cluster:
        meta = voters(await cluster.settle("n01"))["meta"]
        spare = min(set(cluster.names) - meta)
        dead = next(name for name in meta if cluster.zone_of(name) == cluster.zone_of(spare))
        await cluster.kill(dead)
        await cluster.settle(spare, lambda info: not groups_on(info, dead))
        await cluster.start(dead)
        await cluster.settle(spare, lambda info: len(groups_on(info, dead)) == 2)
        await cluster.until(lambda: cluster.nodes[dead].readiness().ready, "it_is_ready")
        await run_jobs(cluster, dead, 100)


async def test_a_node_that_returns_gets_replicas_although_another_is_still_dead():
    async with open_zones(6, 4, replace_after_s=3) as cluster:
        for dead in ("n01", "n02"):
            await cluster.kill(dead)
            await cluster.settle("n03", lambda info, dead=dead: groups_on(info, dead) <= {"meta"})
        await cluster.start("n01")
        await cluster.settle("n03", lambda info: len(groups_on(info, "n01") - {"meta"}) == 2)


@pytest.mark.parametrize(("dead", "replace_after_s"), [("n03", 2), ("n01", 0)], ids=["alone in its zone", "turned off"])
async def test_a_dead_node_keeps_its_replicas(dead, replace_after_s):
    async with open_zones(4, 2, replace_after_s=replace_after_s) as cluster:
        before = voters(await cluster.settle("n02"))
        await cluster.kill(dead)
        await asyncio.sleep(10)
        assert voters(await cluster.settle("n02")) == before
