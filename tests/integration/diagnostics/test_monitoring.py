"""What a cluster exports, and what is built on that: alerts, runbooks, the dashboard, the page of metrics."""

from __future__ import annotations

import asyncio
import json
import re
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests.harness.callers import open_callers
from tests.harness.http import call
from tests.harness.node import open_test_node
from tests.harness.serving import serving
from tests.harness.socket_cluster import GROUPS, cluster_of, in_memory
from wheelsched.node import Node, gauges
from wheelsched.runtime.metric_families import FAMILIES, PREFIX

ROOT = Path(__file__).resolve().parents[3]
ALERTS = ROOT / "conf/prometheus/alerts.yaml"
DASHBOARD = ROOT / "conf/grafana/wheelsched.json"
RULES = yaml.safe_load(ALERTS.read_text(encoding="utf-8"))["groups"][0]["rules"]
QUERIES = [target["expr"] for panel in json.loads(DASHBOARD.read_bytes())["panels"] for target in panel.get("targets", ())]

needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed; it comes with Prometheus")


def promtool(*arguments: str | Path, stdin: bytes = b"") -> None:
    ran = subprocess.run(["promtool", *arguments], input=stdin, capture_output=True)
    assert ran.returncode == 0, (ran.stdout + ran.stderr).decode()


async def scrape(node: Node) -> dict[str, float]:
    """By name, without the prefix, and the values of the labels: `queue_depth default mail QUEUED`."""
    await node.problem_metrics.refresh()
    families = text_string_to_metric_families((await node.metrics.render()).decode())
    return {" ".join((it.name.removeprefix(PREFIX), *it.labels.values())): it.value for family in families for it in family.samples}


def names_in(expression: str) -> set[str]:
    return set(re.findall(rf"{PREFIX}(\w+)", expression))


# The files.


def test_the_dashboard_is_up_to_date() -> None:
    drawn = runpy.run_path(str(ROOT / "docs/draw_dashboard.py"))["drawn"]()
    assert drawn == DASHBOARD.read_text(encoding="utf-8"), "run: make generate"


def test_the_reference_lists_every_metric() -> None:
    tables = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    assert set(re.findall(rf"^\| `{PREFIX}(\w+)` ", tables, re.MULTILINE)) == set(FAMILIES)


def unknown_metrics(text: str) -> set[str]:
    parts = {f"{name}_{part}" for name, family in FAMILIES.items() if family.kind == "histogram" for part in ("bucket", "sum", "count")}
    not_metrics = {"worker_", "outbox", "outbox_order", "node", "client", "sync"}  # a prefix, names in SQL, and pytest fixtures
    return names_in(text) - {*FAMILIES, *parts, *not_metrics}


def test_every_metric_that_a_file_names_exists() -> None:
    pages = {*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")} - {ROOT / "CHANGELOG.md"}  # An upgrade step names a removed metric.
    for file in (ALERTS, DASHBOARD, *pages):
        assert not unknown_metrics(file.read_text(encoding="utf-8")), file


@pytest.mark.parametrize("file", [ALERTS, DASHBOARD], ids=["alert", "panel"])
def test_a_planted_wrong_name_is_found(file: Path) -> None:
    for wrong in ("dispatch_lag", "dispatch_lag_seconds_bucket", "dispatch_lag_ms"):
        assert unknown_metrics(file.read_text(encoding="utf-8").replace("dispatch_lag_seconds", wrong)) == {wrong}


def test_alerts_and_panels_name_families_and_labels_that_there_are() -> None:
    for expression in (*QUERIES, *(rule["expr"] for rule in RULES)):
        labels = {label for name in names_in(expression) for label in FAMILIES[name.removesuffix("_bucket")].labels}
        grouped = [label for found in re.findall(r"(?:by|without) \((.*?)\)", expression) for label in found.split(", ")]
        assert {*grouped, *re.findall(r'(\w+)=~?"', expression)} <= {*labels, "job", "instance", "le"}, expression


def test_each_alert_has_its_runbook_and_its_test() -> None:
    sections = dict(part.split("\n", 1) for part in (ROOT / "docs/reference/problems.md").read_text(encoding="utf-8").split("\n### ")[1:])
    assert list(sections) == [rule["alert"] for rule in RULES]
    for rule in RULES:
        name = rule["alert"]
        assert rule["annotations"]["runbook_url"] == f"docs/reference/problems.md#{name.lower()}"
        assert re.match(r"\n\w", sections[name]) and sections[name].count("\n") <= 15
        assert re.findall(r"\n- \*\*(\w+):", sections[name]) == ["Diagnosis", "Fix"]
        assert f'alertname="{name}"' in ALERTS.with_name("alerts_test.yaml").read_text(encoding="utf-8")


@needs_promtool
@pytest.mark.slow
def test_alerts_fire_when_they_should_and_only_then() -> None:
    promtool("check", "config", ALERTS.with_name("prometheus.yaml"))
    promtool("test", "rules", ALERTS.with_name("alerts_test.yaml"))


@needs_promtool
def test_prometheus_takes_the_queries_of_the_dashboard(tmp_path: Path) -> None:
    rules = [{"record": f"panel{number}", "expr": query.replace("$__rate_interval", "1m")} for number, query in enumerate(QUERIES)]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules.yaml")


@needs_promtool
async def test_prometheus_has_no_complaint_about_a_scrape() -> None:
    async with serving() as api:
        await api.create()
        promtool("check", "metrics", stdin=(await api.call("GET", "/metrics")).body)


# One node.


@pytest.mark.slow
async def test_queues_beyond_a_thousand_are_added_up_and_more_may_come_during_a_scrape() -> None:
    async with open_test_node() as node:
        await node.create_many([{"queue": f"q{number}"} for number in range(1_003)])
        await node.pause("q0")
        await node.cancel(*await node.claim("q2"))
        await node.advance(s=7)
        scraping = asyncio.ensure_future(scrape(node.node))
        while not scraping.done():
            node.node.dispatcher.queues.ensure("default", f"q{len(node.node.dispatcher.queues)}")
            await asyncio.wait({scraping}, timeout=0.005)
        seen = scraping.result()
        assert (seen["queue_depth other other QUEUED"], seen["queue_oldest_age_seconds other other"]) == (3, 7)
        assert (seen["queue_paused default q0"], seen["queue_paused default q1"]) == (1, 0)
        assert (seen["queue_depth default q2 RUNNING"], seen["queue_depth default q2 CANCEL_REQUESTED"]) == (0, 1)
        assert seen["jobs_finished_total default q1 DEAD"] == 0
        assert seen["queue_claim_age_seconds default q1"] == 7


async def test_many_schedules_are_counted_over_several_scrapes(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        for number in range(5):
            await node.put_schedule(f"s{number}", every_s=60, paused=number == 0)
        seen = await scrape(node.node)
        assert (seen["schedules active"], seen["schedules paused"]) == (4, 1)
        monkeypatch.setattr(gauges, "SCHEDULES_A_SLICE", 1)
        monkeypatch.setattr(gauges, "SLICES_A_SCRAPE", 3)
        await node.drop_schedule("s1")
        assert [(await scrape(node.node))["schedules active"] for _ in range(2)] == [4, 3]


async def test_after_a_restart_the_last_backup_is_known_and_what_was_caught_up(tmp_path: Path) -> None:
    async with open_test_node() as node:
        assert "backup_success_timestamp_seconds" not in await scrape(node.node)
        backup = await node.node.backups.take(str(tmp_path))
        await node.put_schedule(cron="* * * * *", missed="run_all")
        await node.crash()
        node.clock.advance_to(node.now_ms + 180_000)
        await node.open()
        seen = await scrape(node.node)
        assert (seen["backup_success_timestamp_seconds"], seen["catch_up_runs_total"]) == (backup.ended_at_ms / 1000, 3)


async def test_the_tenant_system_can_only_be_read(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        assert (await callers.ok("GET", "/v1/tenants/system"))["name"] == "system"
        assert (await callers.ok("GET", "/v1/jobs", tenant="system"))["jobs"] == []
        refused = [
            await callers.call("POST", "/v1/jobs", {"queue": "canary"}, tenant="system"),
            await callers.call("POST", "/v1/queues/canary:claim", {}, tenant="system"),
            await callers.call("POST", "/v1/tokens", {"name": "in", "scopes": ["admin"], "tenant": "system"}),
            await callers.call("PUT", "/v1/tenants/system", {}),
            await callers.call("DELETE", "/v1/tenants/system"),
        ]
        assert {answer.status for answer in refused} == {400}


# Three.


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_cluster_exports_all_that_alerts_name_and_tells_who_is_gone(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3", canary_interval_s=2) as cluster:
        first = cluster.nodes["n1"]
        await call(first, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}] * 20})
        await call(first, "POST", "/v1/queues/mail:pause")
        await first.backups.take(str(tmp_path))
        await asyncio.sleep(5)
        scrapes = [await scrape(node) for node in cluster.nodes.values()]
        assert not {name for rule in RULES for name in names_in(rule["expr"])} - {key.split()[0] for seen in scrapes for key in seen}
        sums = {"groups_led": GROUPS, "queue_depth default mail QUEUED": 20, "ready": 3, "groups_without_leader": 0, "peer_up n2": 2}
        assert {key: sum(seen.get(key, 0) for seen in scrapes) for key in sums} == sums
        assert [member["ready"] for member in (await call(first, "GET", "/v1/cluster"))["nodes"]] == [True] * 3

        await cluster.kill("n2")
        await cluster.kill("n3")
        await asyncio.sleep(5)
        seen = await scrape(first)
        assert [seen[key] for key in ("ready", "peer_up n2", "groups_led", "groups_without_leader")] == [0, 0, 0, GROUPS + 1]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_canaries_run_in_every_group_that_has_a_quorum_and_count_nowhere_else(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3", canary_interval_s=2) as cluster:
        names = sorted(cluster.nodes, key=lambda name: -len(cluster.nodes[name].dispatcher.led))
        first = cluster.nodes[names[0]]

        async def ages_s() -> list[float]:
            """As the alert has them, some intervals later."""
            await asyncio.sleep(8)
            scrapes = [await scrape(node) for node in cluster.nodes.values()]
            newest = [max(seen.get(f"canary_success_timestamp_seconds {group}", 0) for seen in scrapes) for group in range(GROUPS)]
            return [first.clock.wall_ms() / 1000 - at_s for at_s in newest if at_s]

        assert [age_s < 5 for age_s in await ages_s()] == [True] * GROUPS
        queue = await call(first, "GET", "/v1/queues/canary", Wheelsched_Tenant="system")
        assert queue["settings"]["retention_s"] == 3_600
        seen = await scrape(first)
        assert seen["canary_lateness_seconds_count"] >= 2
        of_jobs = ("jobs_", "attempts_", "lateness_", "run_duration_", "claim_wait_", "in_flight")
        assert not [key for key, value in seen.items() if "system" in key or (value and key.startswith(of_jobs))]
        await cluster.kill(names[1])
        assert [age_s < 5 for age_s in await ages_s()] == [True] * GROUPS
        await cluster.kill(names[2])
        assert min(await ages_s()) > 5
