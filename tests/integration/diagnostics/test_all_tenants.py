"""The operator's view of all tenants, through the API, the command line, the metrics and the alerts."""

import asyncio
import json
import re

import pytest

from tests.harness import http
from tests.harness.callers import open_callers
from tests.harness.serving import serving
from tests.harness.socket_cluster import cluster_of, in_memory
from tests.harness.virtual_loop import LoopClock
from tests.integration.diagnostics.test_monitoring import ALERTS, needs_promtool, promtool, scrape
from wheelsched.core.errors import InvalidRequest
from wheelsched.runtime.metrics import QUEUE_LABELS_MAX
from wheelsched.services.diagnostics import problem_metrics, shared_result, tenant_reports

pytestmark = pytest.mark.slow

OVERVIEW = "/v1/overview?all_tenants=true"


@pytest.fixture(autouse=True)
def _never_stale(monkeypatch, request):
    if not request.node.get_closest_marker("virtual_time"):
        monkeypatch.setattr(shared_result, "_PATIENCE_S", 600)
        monkeypatch.setattr(problem_metrics, "_SCRAPE_WAIT_S", 600)


def problems(overview):
    return [(found.get("tenant"), found["queue"], found["code"]) for found in overview["trouble"]]


def names(page):
    return [tenant["name"] for tenant in page["tenants"]]


async def enqueue(callers, tenant, *queues, **fields):
    batch = await callers.ok("POST", "/v1/jobs:batch", {"jobs": [{"queue": queue, **fields} for queue in queues]}, tenant=tenant)
    return batch["results"][0]["job"]["job_id"]


async def test_the_overview_and_the_list_show_who_is_late_and_who_causes_the_load(tmp_path):
    async with open_callers(tmp_path) as callers:
        await enqueue(callers, "acme", *(f"q{number:02}" for number in range(60)))
        await callers.node.advance(s=70)
        await enqueue(callers, "bolt", *["bulk"] * 200)
        await callers.ok("POST", "/v1/queues/bulk:claim", {"max": 40}, tenant="bolt")
        await callers.ok("PUT", "/v1/tenants/bolt", {"max_pending": 200})
        overview = await callers.ok("GET", OVERVIEW)
        assert problems(overview) == [("acme", "q00", "no-worker"), ("bolt", None, "at-quota")]
        assert (overview["trouble_count"], overview["tenant_count"], overview["oldest_ready_age_s"]) == (61, 3, 70)
        assert (overview["jobs"]["ready"], overview["jobs"]["running"]) == (220, 40)
        own = [(await callers.ok("GET", "/v1/overview", tenant=tenant))["history"] for tenant in ("acme", "bolt")]
        for series in ("ready", "started"):
            assert overview["history"][series][-8:] == [own[0][series][at] + own[1][series][at] for at in range(-8, 0)]
        assert not (await callers.ok("GET", "/v1/overview"))["trouble"]

        first = await callers.ok("GET", "/v1/tenants?order=trouble&limit=2")
        rest = await callers.ok("GET", f"/v1/tenants?order=trouble&cursor={first['next_cursor']}")
        assert (names(first), names(rest), rest["next_cursor"]) == (["acme", "bolt"], ["default"], None)
        busiest = (await callers.ok("GET", "/v1/tenants?order=load"))["tenants"][0]
        assert (busiest["name"], busiest["activity"]["load_share"], busiest["usage"]["pending"]) == ("bolt", 0.8, 200)
        for order in ("name", "load"):
            assert names(await callers.ok("GET", f"/v1/tenants?order={order}&search=OL")) == ["bolt"]
        for path in ("tenants?order=worst", f"tenants?search={'x' * 300}", "tenants?order=load&cursor=x", "overview?all_tenants=yes"):
            assert (await callers.call("GET", f"/v1/{path}")).status == 400


async def test_a_tenant_is_at_its_quota_while_creates_are_rejected(tmp_path):
    async with open_callers(tmp_path) as callers:
        await callers.ok("PUT", "/v1/tenants/acme", {"creates_per_s": 0})
        assert (await callers.call("POST", "/v1/jobs", {"queue": "q"}, tenant="acme")).status == 429
        (found,) = (await callers.ok("GET", OVERVIEW))["trouble"]
        assert (found["tenant"], found["code"]) == ("acme", "at-quota") and "creates_per_s" in found["detail"]
        await callers.ok("PUT", "/v1/tenants/acme")
        await callers.node.advance(s=3)
        assert not problems(await callers.ok("GET", OVERVIEW))


async def test_a_tenants_token_learns_nothing_about_other_tenants(tmp_path):
    async with open_callers(tmp_path) as callers:
        token = await callers.token("admin", tenant="default")
        job_id = await enqueue(callers, "bolt", "secret", delay_s=600)
        await callers.ok("PUT", "/v1/tenants/bolt", {"max_pending": 1})
        own = ["/v1/overview?", "/v1/forecast?", f"/v1/jobs:search?text={job_id}&", f"/v1/jobs:search?text={job_id[-8:]}&"]
        lists = ["/v1/tenants?order=trouble", "/v1/tenants?order=load", "/v1/tenants?search=bo", "/metrics"]
        for path in [f"{path}all_tenants=true" for path in own] + lists:
            assert "bolt" in (await callers.call("GET", path)).text, path  # this also fills the caches
            for tenant in ("", "default", "bolt"):
                refused = await callers.call("GET", path, token=token, tenant=tenant)
                assert refused.status == 403 and "bolt" not in refused.text, path
        for path in own + [f"{path}all_tenants=false" for path in own]:
            assert not re.search(f"bolt|secret|tenant|{job_id}", json.dumps(await callers.ok("GET", path, token=token))), path


async def test_private_queues_stay_private_for_a_cluster_token_that_may_only_read(tmp_path):
    async with open_callers(tmp_path) as callers:
        token, job_id = await callers.token("read", tenant=None), await enqueue(callers, "bolt", "q", payload="hidden")
        (job,) = (await callers.ok("POST", "/v1/queues/q:claim", {}, tenant="bolt"))["jobs"]
        await callers.ok(
            "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure", "error": "hidden"}, tenant="bolt"
        )
        for is_private in (False, True):
            await callers.ok("PUT", "/v1/queues/q", {"private": is_private}, tenant="bolt")
            for path in (OVERVIEW, f"/v1/jobs:search?text={job_id}&all_tenants=true"):
                assert ("hidden" in json.dumps(await callers.ok("GET", path, token=token))) != is_private


async def test_top_counts_old_dead_letters(call):
    async with serving() as api:
        await api.call("POST", "/v1/jobs", {"queue": "mail"})
        (job,) = (await api.call("POST", "/v1/queues/mail:claim", {"wait_s": 30})).json["jobs"]
        await api.call("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure"})
        await api.node.direct.advance(s=86_400)
        for options in ((), ("--all-tenants",)):
            _, out, _ = await asyncio.to_thread(call, "top", *options, "--url", f"http://127.0.0.1:{api.server.port}")
            assert "Z  1 dead letter\n" in out and re.search(r"^most dead letters: \S+ 1$", out, re.MULTILINE)


async def test_the_commands_cover_all_tenants_and_find_a_job_by_its_id(call):
    async with serving() as api:

        async def run(line):
            return await asyncio.to_thread(call, *line.split(), "--url", f"http://127.0.0.1:{api.server.port}")

        await run("tenants put acme --max-pending 50")
        job_id = (await api.call("POST", "/v1/jobs", {"queue": "mail"}, Wheelsched_Tenant="acme")).json["job_id"]
        await run("schedules put s --every 1h --queue reports --tenant acme")
        await api.node.direct.advance(s=70)
        assert re.search(r"(?s)1 problem.*no-worker +acme/mail.*acme 100%.*2 of 50", (await run("top --all-tenants"))[1])
        assert re.search(r"acme/reports\n24 jobs", (await run("forecast --all-tenants"))[1])
        assert "acme" not in (await run("top"))[1] + (await run("forecast"))[1]
        for line in (f"get {job_id}", f"get {job_id[-8:]}", *(f"{verb} {job_id}" for verb in ("why", "events", "attempts", "logs"))):
            code, _, err = await run(f"jobs {line}")
            assert code == 0 and "in tenant acme" in err, line
        for line in (f"get {job_id} --tenant default", f"cancel {job_id}", f"get job_{'0' * 32}"):
            assert (await run(f"jobs {line}"))[0] != 0, line


async def test_one_tenants_problems_cannot_take_all_the_series(tmp_path, monkeypatch):
    monkeypatch.setattr(problem_metrics, "NAMED_PROBLEMS_MAX", 3)
    async with open_callers(tmp_path) as callers:
        for tenant, queues in (("acme", "abcdef"), ("bolt", "z")):
            await enqueue(callers, tenant, *queues)
            await callers.node.advance(s=70)
        seen = {"/".join(key.split()[1:3]): value for key, value in (await scrape(callers.node.node)).items() if "problem_jobs" in key}
        assert seen == {"acme/a": 1, "bolt/z": 1, "acme/b": 1, "other/other": 4}


@needs_promtool
async def test_the_no_worker_alert_fires_for_the_9000th_queue(tmp_path):
    async with open_callers(tmp_path) as callers:
        for first in range(1, 9_000, 1_000):
            await enqueue(callers, "acme", *(f"q{number}" for number in range(first, min(first + 1_000, 9_000))), delay_s=86_400)
        await enqueue(callers, "bolt", "q9000")
        scrapes = []
        for _ in range(4):
            text = (await callers.call("GET", "/metrics")).text
            scrapes.append(dict(re.findall(r"(?m)^(wheelsched_queue_\S+) (\S+)$", text)))
            await callers.node.advance(s=150)
        assert len(set(re.findall(r'queue="(\w+)"', text))) == QUEUE_LABELS_MAX + 2
    series = [{"series": name, "values": " ".join(seen.get(name, "_") for seen in scrapes)} for name in scrapes[-1]]
    series.append({"series": 'up{job="wheelsched"}', "values": "1x4"})
    firing = {
        "expr": 'count by (alertname, tenant, queue) (ALERTS{alertstate="firing"})',
        "eval_time": "10m",
        "exp_samples": [{"labels": '{alertname="WheelschedNoWorker", tenant="bolt", queue="q9000"}', "value": 1}],
    }
    test = {"interval": "150s", "input_series": series, "promql_expr_test": [firing]}
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yaml")


@pytest.mark.virtual_time
async def test_three_nodes_agree_and_say_when_one_is_not_counted(monkeypatch):
    in_memory(monkeypatch)
    monkeypatch.setattr(tenant_reports, "PAGE_BYTES", 1)
    async with cluster_of("n1", "n2", "n3") as cluster:
        first, _, last = nodes = [cluster.nodes[name] for name in ("n1", "n2", "n3")]
        for tenant in ("acme", "bolt"):
            await http.call(first, "PUT", f"/v1/tenants/{tenant}")
            await http.call(first, "PUT", "/v1/queues/q", {"late_after_s": 3}, Wheelsched_Tenant=tenant)
            await http.call(first, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q"}] * 20}, Wheelsched_Tenant=tenant)
        await asyncio.sleep(5)
        (job,) = (await http.call(last, "POST", "/v1/queues/q:claim", {"wait_s": 1}, Wheelsched_Tenant="bolt"))["jobs"]
        for node in nodes:
            overview = await http.call(node, "GET", OVERVIEW)
            assert (set(problems(overview)), overview["jobs"]["ready"]) == ({("acme", "q", "no-worker"), ("bolt", "q", "late")}, 39)
            found = await http.call(node, "GET", f"/v1/jobs:search?all_tenants=true&text={job['job_id']}")
            assert found["tenants"] == {job["job_id"]: "bolt"}
        assert sorted([(await scrape(node)).get("queue_problem_jobs acme q no-worker", 0) for node in nodes]) == [0, 0, 20]

        async def unknown_figures():
            tenants = (await http.call(first, "GET", "/v1/tenants?order=load"))["tenants"]
            return [tenant["activity"]["trouble"][0] for tenant in tenants if "usage" not in tenant]

        assert await unknown_figures() == []
        ask_node = first.leaders.ask_node

        async def as_if_n3_were_older(node, rpc, *arguments, **options):
            if node == last.leaders.own_id and rpc is tenant_reports.TENANT_REPORTS:
                raise InvalidRequest("unknown method")
            return await ask_node(node, rpc, *arguments, **options)

        monkeypatch.setattr(first.leaders, "ask_node", as_if_n3_were_older)
        await asyncio.sleep(3)
        assert (None, None, "incomplete") in problems(await http.call(first, "GET", OVERVIEW))
        assert await unknown_figures() == ["incomplete"] * 3
        await cluster.kill("n2")
        await cluster.kill("n3")
        await asyncio.sleep(3)
        assert {"node-down", "no-leader"} <= {code for _, _, code in problems(await http.call(first, "GET", OVERVIEW))}
        assert len(names(await http.call(first, "GET", "/v1/tenants?order=trouble"))) == 3
        assert await unknown_figures() == ["no-leader"] * 3


@pytest.mark.virtual_time
async def test_a_slow_diagnosis_outlives_its_callers_and_the_last_one_is_served_meanwhile():
    numbers = iter(range(9))
    result = shared_result.SharedResult(lambda: asyncio.sleep(20, next(numbers)), LoopClock())
    running = asyncio.create_task(result.run())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(result.get(5), 15)
    for pause_s, expected in ((0, 0), (6, 0), (20, 1), (600, 2)):
        await asyncio.sleep(pause_s)
        assert await asyncio.gather(result.get(5), result.get(5)) == [expected] * 2
    running.cancel()
