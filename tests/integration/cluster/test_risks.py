"""The warnings that a node finds by itself."""

import asyncio
import dataclasses
import shutil
import time
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from tests.harness.certificates import Authority
from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory, metrics_of
from wheelsched.core.problems import PROBLEMS
from wheelsched.node import canaries, certificate_watch
from wheelsched.node.certificate_watch import CertificateWatch
from wheelsched.runtime.certificates import CertificateValidity

DAY_S = 86_400


@pytest.mark.parametrize(
    ("lifetime_days", "days_left", "is_overdue"),
    [(365, 15, False), (365, 13, True), (90, 2, True), (6, 2, False), (6, 1, True), (1, 0.3, False), (1, 0.2, True), (1, -1, True)],
)
def test_a_renewal_is_overdue_in_the_last_two_weeks_or_the_last_quarter(lifetime_days, days_left, is_overdue):
    assert CertificateValidity("", 0, lifetime_days * DAY_S).is_renewal_overdue((lifetime_days - days_left) * DAY_S) == is_overdue


def test_a_file_is_logged_once_a_day_even_if_both_ports_use_it(monkeypatch):
    watch = CertificateWatch("")
    watch.ports += [lambda: [CertificateValidity("tls.pem", 0, 365 * DAY_S)]] * 2
    with capture_logs() as logs:
        for day, log_count in ((300, 0), (363, 1), (363.9, 1), (364, 2), (366, 3)):
            monkeypatch.setattr(certificate_watch, "time", lambda day=day: day * DAY_S)
            found = watch.check()
            assert len(logs) == log_count
    assert "tls.pem expired at 1971-01-01" in found["tls.pem"]


@pytest.mark.slow
async def test_the_certificates_for_callbacks_are_watched(tmp_path, monkeypatch):
    monkeypatch.setattr(certificate_watch, "SCAN_INTERVAL_S", 0.01)
    authority, host = Authority(tmp_path), tmp_path / "secrets/acme/api.example.org"
    old = authority.issue("old", "DNS:shop")
    authority.backdate("old", age=timedelta(days=363), left=timedelta(days=2))
    host.mkdir(parents=True)
    watch, files = CertificateWatch(str(tmp_path / "secrets")), {str(host / "client.pem"), str(host / "ca.pem")}
    running, until_s = asyncio.create_task(watch.run()), time.monotonic() + 30
    for source, expected in ((old.cert_file, files), (authority.ca_file, set())):
        for file in files:
            shutil.copy(source, file)
        while set(watch.check()) != expected:
            assert time.monotonic() < until_s
            await asyncio.sleep(0.01)
    running.cancel()


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("code", ["dispatch-late", "disk-slow", "group-stalled"])
async def test_a_condition_is_reported_once_it_has_lasted_and_until_it_ends(monkeypatch, code):
    async def codes_after(seconds):
        await asyncio.sleep(seconds)
        return [(risk["code"], risk["node"]) for risk in (await call(node, "GET", "/v1/cluster"))["risks"] if risk["node"]]

    in_memory(monkeypatch)
    for code in ("dispatch-late", "disk-slow"):
        monkeypatch.setitem(PROBLEMS, code, dataclasses.replace(PROBLEMS[code], warns_after_s=4))
    monkeypatch.setattr(canaries, "STALLED_S", 4)
    async with cluster_of("n1", canary_interval_s=1) as cluster:
        node = cluster.nodes["n1"]
        assert await codes_after(7) == []
        with monkeypatch.context() as fault:
            if code == "dispatch-late":
                fault.setattr(node.dispatcher.firing, "lag_ms", lambda: 2_000)
            elif code == "disk-slow":
                fault.setattr(node.vitals, "recent_fsync_ms", lambda: 80)
            else:
                fault.setattr(node.dispatcher.claims, "claim", lambda *_, **__: asyncio.sleep(0.1, []))
            assert await codes_after(2) == []
            assert await codes_after(5) == [(code, "n1")]
        assert await codes_after(3) == []


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_only_the_newest_backup_of_all_nodes_counts(monkeypatch):
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        for name, days, expected in (("n2", 3, ["the last backup, which n2 took, is 3 days old"]), ("n3", 1, [])):
            node = cluster.nodes[name]
            node.backups.done_at_ms = node.clock.wall_ms() - days * DAY_S * 1_000
            assert [risk.detail for risk in (await cluster.view()).risks] == expected


async def old_backups(cluster, name):
    return [risk.detail for risk in (await cluster.view(name)).risks if risk.code == "backup-old"]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_an_old_backup_is_reported_while_its_node_is_down_and_after_that_is_replaced(monkeypatch):
    in_memory(monkeypatch).kept.update(n2=None, n3=None)
    names, expected = ("n1", "n2", "n3"), ["the last backup, which n1 took, is 3 days old"]
    async with cluster_of(*names, spare=["n4"]) as cluster:
        at_ms = cluster.nodes["n1"].backups.done_at_ms = cluster.nodes["n1"].clock.wall_ms() - 3 * DAY_S * 1_000
        await asyncio.sleep(3)
        await cluster.kill("n1")
        assert await old_backups(cluster, "n2") == expected

        for name in names[1:]:
            await cluster.kill(name)
        await asyncio.gather(*(cluster.start(name, names) for name in names[1:]))
        await asyncio.sleep(15)
        assert await old_backups(cluster, "n3") == expected

        await cluster.add("n4", through="n2")
        await call(cluster.nodes["n2"], "DELETE", "/v1/cluster/nodes/n1?force=true")
        await asyncio.sleep(10)
        assert await old_backups(cluster, "n4") == expected
        assert [(await metrics_of(node))["backup_success_timestamp_seconds"] for node in cluster.nodes.values()] == [at_ms / 1_000] * 3


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_recent_backup_still_counts_when_its_node_is_down_but_one_from_the_future_does_not_spread(monkeypatch):
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        now_ms = cluster.nodes["n1"].clock.wall_ms()
        for name, days in (("n1", 0), ("n2", -3), ("n3", 100)):
            cluster.nodes[name].backups.done_at_ms = now_ms + days * DAY_S * 1_000
        await asyncio.sleep(3)
        for name in ("n1", "n3"):
            await cluster.kill(name)
        assert await old_backups(cluster, "n2") == []
        assert (await metrics_of(cluster.nodes["n2"]))["backup_success_timestamp_seconds"] == now_ms / 1_000
