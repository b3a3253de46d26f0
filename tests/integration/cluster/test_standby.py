"""Standby nodes keep copies, delay nobody, and take over in a planned promotion."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

import pytest

from tests.harness.http import call
from tests.harness.socket_cluster import GROUPS, SocketCluster, all_there, cluster_of, create, in_memory, is_settled, member, metrics_of
from tests.harness.virtual_loop import LoopClock
from wheelsched.cluster.membership.admin import ClusterStatusReport
from wheelsched.cluster.membership.rpcs import REPORT
from wheelsched.core.errors import InvalidRequest, NameTaken, OutcomeUnknown, Unavailable
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.node import build
from wheelsched.services.diagnostics import overview

pytestmark = pytest.mark.virtual_time

ACTIVE, STANDBY = ("n1", "n2", "n3"), ("s1", "s2", "s3")


def has_roles(view: ClusterStatusReport, voters: Sequence[str], learners: Sequence[str]) -> bool:
    wanted = [(name, "voter") for name in voters] + [(name, "learner") for name in learners]
    roles = [[(replica.name, replica.role) for replica in group.replicas] for group in view.groups]
    return view.is_settled and is_settled(view) and roles == [wanted] * (GROUPS + 1)


@contextlib.asynccontextmanager
async def two_regions(monkeypatch: pytest.MonkeyPatch, standby: Sequence[str] = STANDBY) -> AsyncIterator[SocketCluster]:
    in_memory(monkeypatch).kept = dict.fromkeys((*ACTIVE, *STANDBY))
    async with cluster_of(*ACTIVE, spare=STANDBY) as cluster:
        cluster.poll_s = 0.5
        await cluster.wait(lambda view: all(group.format == NEWEST_FORMAT for group in view.groups))
        for name in standby:
            await cluster.add(name, standby=True)
        await cluster.wait(lambda view: has_roles(view, ACTIVE, standby))
        yield cluster


async def promote(cluster: SocketCluster, name: str) -> int:
    """Start a planned promotion, and retry if told to: another request came first, or a new leader has not heard from the copies yet."""
    async with asyncio.timeout(30):
        while True:
            try:
                return await cluster.nodes[name].cluster.promote_planned()
            except (Unavailable, InvalidRequest) as error:
                if "retry shortly" not in error.detail and "has not caught up" not in error.detail:
                    raise
            await asyncio.sleep(0.13)


def cut_link(cluster: SocketCluster) -> None:
    for name in STANDBY:
        asyncio.get_running_loop().ports.drop(cluster.ports[name])


@pytest.mark.slow
async def test_a_standby_node_serves_only_its_status_and_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_regions(monkeypatch) as cluster:
        await cluster.kill("s1")
        node = await cluster.start("s1", ACTIVE + STANDBY)
        for method, path, body in (("POST", "/v1/jobs", {"queue": "q"}), ("GET", "/v1/queues", None), ("POST", "/v1/queues/q:claim", {})):
            with pytest.raises(Unavailable, match=r"^standby"):
                await call(node, method, path, body)
        await asyncio.sleep(10)
        assert await call(node, "GET", "/livez") == {"status": "ok"}
        status = await call(node, "GET", "/status")
        assert (status["standby"], status["ready"], status["reasons"]) == (True, False, ["standby"])
        shown = await call(node, "GET", "/v1/cluster")
        assert [(each["standby"], each["ready"]) for each in shown["nodes"]] == [(False, True)] * 3 + [(True, False)] * 3
        assert (shown["era"], shown["promoting"], {group["standby_lag_s"] for group in shown["groups"]}) == (0, False, {0})
        seen = await metrics_of(node)
        assert (seen["standby"], seen["groups_without_leader"], (await metrics_of(cluster.nodes["n1"]))["standby"]) == (1, 0, 0)


@pytest.mark.slow
async def test_no_request_waits_for_a_standby_region_that_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_regions(monkeypatch) as cluster:
        node, loop = cluster.nodes["n1"], asyncio.get_running_loop()
        await call(node, "PUT", "/v1/queues/q", {"max_concurrency": 50})
        await asyncio.sleep(2)
        cut_link(cluster)
        for _ in range(8):
            began_s = loop.time()  # virtual time
            await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q"}] * 4})
            assert (await call(node, "POST", "/v1/queues/q:claim", {"max": 4, "wait_s": 5}))["jobs"]
            for path in ("/v1/jobs", "/v1/queues", "/v1/overview", "/v1/workers", "/readyz"):
                await call(node, "GET", path)
            assert loop.time() - began_s < 0.5
            await asyncio.sleep(1)


@pytest.mark.slow
async def test_the_lag_grows_while_the_link_is_down_and_the_standby_catches_up_from_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overview, "BEHIND_MS", 15_000)
    settings = build.RaftReplicaSettings
    monkeypatch.setattr(build, "RaftReplicaSettings", lambda **fields: settings(compact_entries=10, **fields))
    async with two_regions(monkeypatch) as cluster:
        first, installed = cluster.nodes["n1"], []
        for name in STANDBY:
            monkeypatch.setattr(cluster.nodes[name].replicas, "take_snapshot", lambda *arguments: installed.append(arguments))

        async def behind() -> list[dict[str, object]]:
            return [each for each in (await call(first, "GET", "/v1/overview"))["trouble"] if not each["queue"]]

        cut_link(cluster)
        await create(first, 40)
        await asyncio.sleep(6)  # followers keep their logs once they have noticed the silence
        for second in range(12):
            for _ in range(3):
                await create(first, 8)
            await asyncio.sleep(1)
            if second == 3:
                assert await behind() == []
                # A new leader has never heard from the copies, and must not start counting again.
                leader = (await cluster.view()).groups[0].leader
                await first.cluster.transfer("0", next(name for name in ACTIVE if name != leader))
        lags_ms = [group.standby_lag_ms for group in (await cluster.view()).groups[:GROUPS]]
        assert 16_000 < min(lags_ms) <= max(lags_ms) < 25_000
        assert [(each["code"], each["severity"]) for each in await behind()] == [("standby-behind", "warning")]
        assert 16 < max([(await metrics_of(cluster.nodes[name]))["standby_lag_seconds"] for name in ACTIVE]) < 25

        asyncio.get_running_loop().ports.restore()
        await cluster.wait(lambda view: all(replica.lag == 0 for group in view.groups for replica in group.replicas))
        assert {group.standby_lag_ms for group in (await cluster.view()).groups} == {0}
        await asyncio.sleep(3)  # the overview is cached
        assert await behind() == [] and installed == []


@pytest.mark.slow
async def test_standby_clocks_cannot_outvote_the_active_ones_but_prevent_a_promotion(monkeypatch: pytest.MonkeyPatch) -> None:
    class Behind(LoopClock):
        def wall_ms(self) -> int:
            return super().wall_ms() - 2_000

    in_memory(monkeypatch)
    standby = (*STANDBY, "s4")
    async with cluster_of(*ACTIVE, spare=standby) as cluster:
        cluster.poll_s = 0.5
        await cluster.wait(lambda view: all(group.format == NEWEST_FORMAT for group in view.groups))
        monkeypatch.setattr(build, "open_real_clock", lambda _settings: Behind())
        for name in standby:
            await cluster.add(name, standby=True)
        view = await cluster.wait(lambda view: view.is_settled and all(each.state == "active" for each in view.members))
        assert not any(member(view, name).is_clock_off for name in ACTIVE)
        with pytest.raises(InvalidRequest, match="the clock of s1 is more than 250 ms"):
            await cluster.nodes["s1"].cluster.promote_planned()


@pytest.mark.slow
async def test_a_standby_node_keeps_its_side(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_regions(monkeypatch, ("s1",)) as cluster:
        first, address = cluster.nodes["n1"], f"127.0.0.1:{cluster.ports['s1']}"
        with pytest.raises(NameTaken, match="already a standby node"):
            await call(first, "POST", "/v1/cluster/nodes", {"id": "s1", "http": address, "peer": address, "standby": False})
        with pytest.raises(InvalidRequest, match="only 2 nodes would remain"):
            await first.cluster.remove("n3")
        await cluster.kill("s1")
        await asyncio.sleep(1)
        assert (await first.cluster.replace("s1", "", "")).is_standby
        await first.cluster.remove("s1")
        await cluster.wait(lambda view: has_roles(view, ACTIVE, ()) and len(view.members) == 3)


@pytest.mark.slow
async def test_two_planned_promotions_under_load_lose_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_regions(monkeypatch) as cluster:
        created: set[str] = set()

        async def produce() -> None:
            while True:
                for node in cluster.nodes.values():
                    with contextlib.suppress(Unavailable, OutcomeUnknown):
                        created.add((await call(node, "POST", "/v1/jobs", {"queue": "q"}))["job_id"])
                    await asyncio.sleep(0.03)

        producing = asyncio.create_task(produce())
        for era, (old, new) in enumerate(((ACTIVE, STANDBY), (STANDBY, ACTIVE)), 1):
            count = len(created)
            assert await asyncio.gather(*(promote(cluster, name) for name in new[:2])) == [era, era]
            await asyncio.sleep(1.5)
            assert (await cluster.view()).is_switching and all(node.readiness().ready for node in cluster.nodes.values())
            with pytest.raises(InvalidRequest, match="still moving"):
                await cluster.nodes[old[0]].cluster.promote_planned()
            await cluster.wait(lambda view, old=old, new=new: has_roles(view, new, old))
            await asyncio.sleep(1)
            assert [cluster.nodes[name].readiness().reasons for name in old + new] == [("standby",)] * 3 + [()] * 3
            assert (await metrics_of(cluster.nodes[new[0]]))["era"] == era and len(created) > count
        producing.cancel()
        claimed: list[str] = []
        while jobs := (await call(cluster.nodes["n1"], "POST", "/v1/queues/q:claim", {"max": 100, "wait_s": 1}))["jobs"]:
            claimed += [job["job_id"] for job in jobs]
        assert created <= set(claimed) and len(claimed) == len(set(claimed))


@pytest.mark.slow
async def test_a_planned_promotion_does_without_an_active_node_that_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_regions(monkeypatch) as cluster:
        jobs = await create(cluster.nodes["n1"], 20)
        await cluster.kill("n2")
        await cluster.wait(is_settled)
        assert await promote(cluster, "s1") == 1
        await cluster.wait(lambda view: has_roles(view, STANDBY, ACTIVE))
        assert await all_there(cluster.nodes["s2"], jobs)
        node = await cluster.start("n2", ACTIVE + STANDBY)
        await cluster.wait(lambda view: node.roster.is_standby and has_roles(view, STANDBY, ACTIVE))


@pytest.mark.slow
async def test_an_unsafe_planned_promotion_is_refused_and_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async with two_regions(monkeypatch, STANDBY[:2]) as cluster:

        async def check_refused(name: str, reason: str) -> None:
            before = await cluster.view(name)
            with pytest.raises(InvalidRequest, match=reason):
                await cluster.nodes[name].cluster.promote_planned()
            after = await cluster.view(name)
            assert (after.version, after.era) == (before.version, 0)

        await check_refused("n1", r"this node is active; send the request to s1 \(127")
        await check_refused("s1", "only 2 standby nodes")
        await cluster.add("s3", standby=True)
        await cluster.wait(lambda view: has_roles(view, ACTIVE, STANDBY))

        with monkeypatch.context() as patch:
            reconciler = cluster.nodes["s1"].membership.reconciler
            ask = reconciler._ask

            async def ask_far(node: int, method: str, body: bytes, timeout_ms: int) -> bytes:
                await asyncio.sleep(0.3 * (method == REPORT.name))
                return await ask(node, method, body, timeout_ms)

            patch.setattr(reconciler, "_ask", ask_far)
            await check_refused("s1", r"a round trip to n\d takes 30\d ms")

        await cluster.kill("s3")
        await check_refused("s1", "standby node s3 does not respond")
        await cluster.start("s3", ACTIVE + STANDBY)
        await cluster.kill("n2")
        await cluster.kill("n3")
        await asyncio.sleep(3)
        await check_refused("s1", "group 0 has no leader")
        await cluster.kill("n1")
        await check_refused("s1", "no active node responds; if that region is lost, promote with force")
