"""Real nodes recover from a clock that was ahead: by themselves, after a virtual clock, and on an operator's word."""

import json
import time
from contextlib import ExitStack

import pytest
from http_calls import Http, wait_until

from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import Client, NewSchedule

pytestmark = pytest.mark.timeout(1_500)

DAY_S = 86_400


def next_runs_s(client):
    return [job.fire_at.timestamp() for job in client.jobs.iterate(queue="reports", status="SCHEDULED")]


def wait_for_tick(client):
    since_s = time.time()

    def has_run():
        return any(since_s < job.fire_at.timestamp() <= time.time() for job in client.jobs.list(schedule="tick", status="QUEUED"))

    wait_until(has_run, timeout_s=120, every_s=0.2)


@pytest.mark.parametrize(("size", "count"), [(1, 200), *(pytest.param(size, 10_000, marks=pytest.mark.soak) for size in (1, 3))])
def test_many_schedules_return_to_their_true_times_without_a_command(tmp_path, call, size, count):
    with ExitStack() as stack:
        settings = {"scheduler.canary_interval_s": 1, "scheduler.loop_lag_max_ms": 60_000}
        cluster = ClusterProcesses(tmp_path / "cluster", size, group_count=2, settings=settings)
        stack.callback(cluster.kill)
        cluster.start()
        url = ",".join(node.url for node in cluster.nodes.values())
        client = stack.enter_context(Client(url))
        cron = f"H {(time.gmtime().tm_hour + 12) % 24} * * *"
        client.schedules.put_many([NewSchedule(f"s{number}", "reports", number, cron=cron) for number in range(count)])
        client.schedules.put("tick", "ticks", every_s=1, overlap="replace")
        true_runs_s = sorted(next_runs_s(client))

        def set_clocks(by_s):
            for name in cluster.names:
                cluster.clock_file(name).write_text(str(by_s * 1_000))

        set_clocks(365 * DAY_S)
        wait_until(lambda: min(next_runs_s(client), default=0) > time.time() + 364 * DAY_S, timeout_s=600, every_s=1)
        set_clocks(0)
        began_s = time.monotonic()
        wait_until(lambda: sorted(next_runs_s(client)) == true_runs_s, timeout_s=600, every_s=1)
        elapsed_s = time.monotonic() - began_s
        wait_for_tick(client)
        assert len(true_runs_s) == count and not client.claim("reports")

        def problems():
            return {problem["code"] for problem in json.loads(call("check", "--url", url, "--json")[1])["problems"]}

        wait_until(lambda: problems() <= {"no-worker", "too-few-groups"}, timeout_s=120, every_s=1)
        print(f"{count:,} schedules on {size} nodes were back within {elapsed_s:.0f} s")


@pytest.mark.parametrize("by_s", [300, 30 * DAY_S])
def test_a_directory_that_has_run_on_a_virtual_clock_works_on_the_real_one(make_node, by_s):
    node = make_node(arguments=("--clock", "virtual"))
    node.start()
    with Client(node.url) as client, Http(node.url) as http:
        assert http.call("POST", "/v1/clock:advance", {"by_s": by_s}).status == 200
        client.schedules.put("tick", "ticks", every_s=1)
        job = client.jobs.create("mail", delay_s=DAY_S)
        assert http.call("POST", "/v1/clock:advance", {"by_s": 5}).status == 200
    node.terminate()
    node.arguments, began_s = (), time.time()
    node.start()
    with Client(node.url) as client:
        wait_for_tick(client)
        wait_until(lambda: client.jobs.get(job.job_id).fire_at.timestamp() <= time.time() + DAY_S, timeout_s=60)
        assert client.jobs.get(job.job_id).fire_at.timestamp() >= began_s + DAY_S
        assert client.jobs.create("mail").created_at.timestamp() <= time.time()


def test_one_command_rewinds_data_whose_clock_was_wrong_from_the_start(make_node, tmp_path, call):
    (clock := tmp_path / "clock").write_text(str(365 * DAY_S * 1_000))
    node = make_node(settings={"clock.offset_file": clock})
    node.start()
    with Client(node.url) as client:
        client.schedules.put("tick", "ticks", every_s=1)
        clock.write_text("0")
        wait_until(lambda: "wheelsched cluster rewind" in call("check", "--url", node.url)[1], timeout_s=60, every_s=0.5)
        code, _, error = call("cluster", "rewind", "--url", node.url)
        assert code == 2 and "--yes to confirm that it is now" in error
        assert "rewound" in call("cluster", "rewind", "--yes", "--url", node.url)[1]
        wait_for_tick(client)
        assert "not ahead" in call("cluster", "rewind", "--url", node.url)[1]
