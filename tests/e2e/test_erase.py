"""Erasing a tenant as `docs/operate/erase.md` describes, on real processes and disks."""

import json
import random
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
from http_calls import Http, wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.machines import Machines
from tests.harness.objects import out_of_reach
from tests.harness.process import NodeProcess
from tests.harness.releases import FORMAT_OF_RELEASE, RELEASES, release_tree
from tests.support.markers import files_with, new_marker
from wheelsched.client import Client, NewJob

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

RELEASE = RELEASES[-1]
MARKERS = {
    kind: new_marker(kind) for kind in ("payload", "label", "job key", "result", "error", "log", "checkpoint", "blob", "schedule", "flow")
}
KEPT_MARKER = new_marker("kept")
BULK_BYTES = 6_000_000


def add_customer(url):
    """Give the tenant acme jobs in every state, with a marker in each kind of data."""
    rng, acme = random.Random(1), {"Wheelsched-Tenant": "acme"}
    with Client(url) as admin, Client(url, tenant="acme") as client, Http(url) as http:
        admin.tenants.put("acme")
        bulk = [NewJob("later", [MARKERS["payload"], rng.randbytes(15_000).hex()], delay_s=86_400) for _ in range(BULK_BYTES // 30_000)]
        for at in range(0, len(bulk), 20):
            client.jobs.create_many(bulk[at : at + 20])
        client.jobs.create("later", payload_ref=client.put_blob(MARKERS["blob"].encode()), delay_s=86_400, job_key=MARKERS["job key"])
        client.jobs.cancel(client.jobs.create("later", MARKERS["payload"], delay_s=86_400).job_id)
        client.jobs.create("flows", MARKERS["flow"], tasks={"a": {}, "b": {"after": ["a"], "payload": MARKERS["flow"]}})
        client.schedules.put("nightly", "later", MARKERS["schedule"], every_s=86_400)
        for outcome in ("succeeded", "fatal_failure", "retryable_failure", None):
            client.jobs.create(
                "now", MARKERS["payload"], labels={"mail": MARKERS["label"]}, retry={"initial_backoff_s": 3_600, "max_backoff_s": 3_600}
            )
            (job,) = client.claim("now", wait_s=30, lease_s=3_600)
            attempt = f"/v1/attempts/{job.lease_token}"
            http.post(f"{attempt}:checkpoint", {"state": MARKERS["checkpoint"]}, **acme)
            log = [{"message": MARKERS["log"]}]
            if outcome is None:
                http.post(f"{attempt}:heartbeat", {"log": log}, **acme)
            else:
                said = {"result": MARKERS["result"]} if outcome == "succeeded" else {"error": MARKERS["error"]}
                http.post(f"{attempt}:complete", {"outcome": outcome, "log": log, **said}, **acme)


def add_neighbour(url):
    with Client(url) as client:
        client.jobs.create_many([NewJob("kept", [KEPT_MARKER, number], delay_s=86_400) for number in range(200)])
        client.jobs.create("kept", payload_ref=client.put_blob(b'"a blob"'), delay_s=86_400)
        for job in client.jobs.list(queue="kept").items[:20]:
            client.jobs.cancel(job.job_id)
    return neighbours_jobs(url)


def neighbours_jobs(url):
    with Http(url) as http:
        jobs = http.get("/v1/jobs?queue=kept&limit=1000")["jobs"]
        assert len(jobs) == 201
        for job in jobs:
            job.pop("defaulted", None)  # The previous release does not show it.
        return jobs, [http.get(f"/v1/jobs/{job['job_id']}/payload") for job in jobs if "payload_ref" in job]


def kinds_in(folder):
    return {kind for kind, marker in MARKERS.items() if files_with(marker, folder)}


def size_of(folder):
    return sum(path.stat().st_size for path in folder.rglob("*") if path.suffix in (".sst", ".blob", ".log"))


def start_command(url, *arguments):
    command = [sys.executable, "-m", "wheelsched", *arguments, "--url", url]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def run_command(url, *arguments):
    with start_command(url, *arguments) as process:
        output = process.communicate()[0]
    return process.returncode, output


def start_compaction(url):
    with Http(url) as http:
        answer = http.call("POST", "/v1/cluster:compact")
    assert answer.status == 202, answer
    return answer.body["id"]


def wait_compacted(url, compaction_id):
    with Http(url) as http:
        listed = lambda: [each for each in http.get("/v1/cluster/compactions")["compactions"] if each["id"] == compaction_id]  # noqa: E731
        return wait_until(lambda: [each for each in listed() if each["state"] == "done"], timeout_s=200, every_s=0.2)[0]


def compact(url):
    """Run a compaction, and return the codes of the reasons for keeping data, by node."""
    found = wait_compacted(url, start_compaction(url))
    kept = {node["node"]: {each["code"] for each in node["kept"]} for node in (*found["nodes"], found | {"node": None}) if node["kept"]}
    assert found["complete"] == (not kept)
    return kept


def delete_customer(url):
    with Client(url) as client:
        client.tenants.delete("acme")


def wait_for_first_rewrite(old_files):
    """Return as soon as the compaction has replaced its first table file, when most families are still to come."""
    wait_until(lambda: any(not path.exists() for path in old_files), timeout_s=200, every_s=0.001)


@contextmanager
def running(cluster):
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()


@contextmanager
def restored_from(bucket, folder):
    """Run a single node with two groups that was restored from a continuous backup."""
    node, settings = NodeProcess(folder / "restored", settings={"cluster.group_count": 2}), folder / "restored.yaml"
    settings.write_text(json.dumps({"node": {"data_dir": str(node.data_dir)}, "cluster": {"group_count": 2}}))
    command = [sys.executable, "-m", "wheelsched", "restore", bucket.as_uri(), "-c", settings, "--no-hold"]
    subprocess.run(command, check=True, capture_output=True)
    try:
        node.start()
        yield node
    finally:
        node.kill()


def test_a_deleted_tenant_leaves_every_file_of_three_nodes_despite_a_kill_and_the_previous_release_opens_them(tmp_path):
    with running(ClusterProcesses(tmp_path, group_count=4, settings={"cluster.format_max": FORMAT_OF_RELEASE[RELEASE]})) as cluster:
        url, folders = cluster.nodes["n1"].url, [node.data_dir for node in cluster.nodes.values()]
        add_customer(url)
        assert compact(url) == {}  # moves the rows to compressed files, where the markers must still be found
        assert all(kinds_in(folder) == MARKERS.keys() for folder in folders)
        add_customer(url)
        expected = add_neighbour(url)
        sizes = [size_of(folder) for folder in folders]

        delete_customer(url)
        victim = cluster.nodes["n2"]
        old_files = list(victim.data_dir.glob("db/*.sst"))
        with start_command(url, "cluster", "compact") as command:
            wait_for_first_rewrite(old_files)
            victim.kill()
            victim.start()
            output = command.communicate()[0]
        assert "waiting until tenant acme has been deleted" in output
        assert command.returncode == ("kept data:" in output), output
        assert command.returncode or not kinds_in(victim.data_dir)
        cluster.wait_ready()
        assert neighbours_jobs(victim.url) == expected

        code, output = run_command(victim.url, "cluster", "compact")
        assert code == 0 and "no node kept deleted data" in output, output
        assert all(f"{name}: freed " in output for name in cluster.names)
        assert not kinds_in(tmp_path)  # which includes the nodes' own logs
        assert all(files_with(KEPT_MARKER, folder) for folder in folders)
        assert all(size_of(folder) < 500_000 < BULK_BYTES < size for folder, size in zip(folders, sizes, strict=True))
        assert neighbours_jobs(url) == expected
        assert not [line for node in cluster.nodes.values() for line in node.log_faults()]

        cluster.kill()
        for name in ("n2", "n3"):
            cluster.nodes[name].release = release_tree(RELEASE)
        cluster.start()
        assert compact(url) == {}
        cluster.nodes["n1"].kill()
        cluster.nodes["n1"].release = release_tree(RELEASE)
        cluster.nodes["n1"].start()
        cluster.wait_ready()
        assert neighbours_jobs(url) == expected
        with Client(url) as client:
            assert [entry.action for entry in client.audit.list()].count("cluster_compact") == 4
            client.jobs.create("new")
            assert client.claim("new", wait_s=30)


def test_a_single_node_keeps_its_log_and_blobs_for_an_unreachable_backup_and_erases_them_afterwards(tmp_path):
    bucket = tmp_path / "bucket"
    node = NodeProcess(tmp_path / "data", settings={"backups.url": bucket.as_uri(), "backups.lag_max_s": 3_600, "cluster.group_count": 2})
    bucket.mkdir()
    try:
        url = node.start()
        with Http(url) as http:
            wait_until(lambda: http.get("/v1/backups/continuous")["state"] == "current", timeout_s=120)
        with out_of_reach(bucket):
            add_customer(url)
            expected = add_neighbour(url)
            delete_customer(url)
            assert compact(url) == {None: {"blobs-left"}, "n1": {"backup-behind"}}
            assert kinds_in(node.data_dir) == MARKERS.keys()
        assert compact(url) == {}
        assert not kinds_in(node.data_dir) and neighbours_jobs(url) == expected
        assert "backup_gap" not in node.log()

        old_files = list(node.data_dir.glob("db/*.sst"))
        start_compaction(url)
        wait_for_first_rewrite(old_files)
        assert node.terminate(60)[0] == 0
        assert neighbours_jobs(node.start()) == expected
        assert node.terminate(60)[0] == 0
    finally:
        node.kill()
    with restored_from(bucket, tmp_path) as restored:
        assert neighbours_jobs(restored.url) == expected


def test_discarded_jobs_leave_only_what_the_guide_lists_and_that_goes_within_three_days(tmp_path):
    node = NodeProcess(tmp_path / "data", settings={"clock.kind": "virtual", "cluster.group_count": 2})
    try:
        url = node.start()
        add_customer(url)
        with Client(url, tenant="acme") as client, Http(url) as http:
            client.schedules.delete("nightly")
            for queue in ("later", "now", "flows", "a"):
                client.jobs.change_many("cancel", queue=queue)
            http.post("/v1/clock:advance", {"by_s": 3_700})  # the running job's lease expires
            for queue in ("later", "now", "flows", "a"):
                client.jobs.change_many("discard", queue=queue, finished=True)
            assert not client.jobs.list().items
            assert compact(url) == {}
            assert kinds_in(node.data_dir) == {"error", "job key", "blob"}
            for _ in range(3):
                http.post("/v1/clock:advance", {"by_s": 86_400})
        assert compact(url) == {}
        assert not kinds_in(node.data_dir)
    finally:
        node.kill()


@pytest.mark.soak
def test_every_process_of_a_machine_is_compacted(tmp_path):
    with running(Machines(tmp_path, 1, 2, group_count=4)) as machines:
        machines.wait_settled()
        url = machines.nodes["n1"].url
        add_customer(url)
        expected = add_neighbour(url)
        assert kinds_in(tmp_path / "n1") == MARKERS.keys() and "payload" in kinds_in(tmp_path / "n1/processes")
        delete_customer(url)
        code, output = run_command(url, "cluster", "compact", "--json")
        assert code == 0 and [node["state"] for node in json.loads(output)["nodes"]] == ["done", "done"], output
        assert not kinds_in(tmp_path) and neighbours_jobs(url) == expected
        assert machines.nodes["n1"].terminate(60)[0] == 0


@pytest.mark.soak
def test_a_frozen_node_is_reported_and_catches_up_from_the_log(tmp_path):
    with running(ClusterProcesses(tmp_path, group_count=2)) as cluster:
        url, frozen = cluster.nodes["n1"].url, cluster.nodes["n3"]
        add_customer(url)
        cluster.wait_applied()
        frozen.signal(signal.SIGSTOP)
        cluster.wait("the others lead", lambda: len({*cluster.led_by("n1"), *cluster.led_by("n2")} & {0, 1}) == 2)
        wait_until(lambda: run_command(url, "tenants", "delete", "acme", "--yes")[0] == 0)
        assert compact(url) == {"n1": {"peer-behind"}, "n2": {"peer-behind"}, "n3": {"node-unavailable"}}
        frozen.signal(signal.SIGCONT)
        cluster.wait_ready()
        wait_until(lambda: compact(url) == {}, timeout_s=120)  # the node may begin the request that it received while it was frozen
        assert not kinds_in(tmp_path)


@pytest.mark.soak
def test_followers_keep_their_logs_for_an_unreachable_backup_too(tmp_path):
    (bucket := tmp_path / "bucket").mkdir()
    settings = {"backups.url": bucket.as_uri(), "backups.lag_max_s": 3_600}
    with running(ClusterProcesses(tmp_path / "nodes", group_count=2, settings=settings)) as cluster:
        url = cluster.nodes["n1"].url
        cluster.wait("the backup is current", lambda: (cluster.ask("n1", "/v1/backups/continuous") or {}).get("state") == "current")
        with out_of_reach(bucket):
            add_customer(url)
            delete_customer(url)
            assert compact(url) == {name: {"backup-behind"} for name in cluster.names}
            assert all("payload" in kinds_in(node.data_dir) for node in cluster.nodes.values())
        assert compact(url) == {}
        assert not kinds_in(cluster.folder)
        assert not any("backup_gap" in node.log() for node in cluster.nodes.values())


@pytest.mark.soak
def test_a_backup_in_a_new_location_lacks_what_was_erased(tmp_path):
    (old := tmp_path / "old").mkdir()
    (new := tmp_path / "new").mkdir()
    with running(
        ClusterProcesses(tmp_path / "nodes", group_count=2, settings={"backups.url": old.as_uri(), "backups.lag_max_s": 10})
    ) as cluster:
        url = cluster.nodes["n1"].url
        add_customer(url)
        expected = add_neighbour(url)
        delete_customer(url)
        wait_until(lambda: compact(url) == {}, timeout_s=120)  # the first base copies may still be using the old files
        for node in cluster.nodes.values():
            node.terminate(60)
            node.settings["backups.url"] = new.as_uri()
            node.start()
            cluster.wait_ready()
        cluster.wait("the backup is current", lambda: (cluster.ask("n1", "/v1/backups/continuous") or {}).get("state") == "current")
    with restored_from(new, tmp_path) as node:
        assert neighbours_jobs(node.url) == expected
        assert files_with(KEPT_MARKER, node.data_dir) and not kinds_in(node.data_dir)


def test_erasing_a_customer_by_label_leaves_nothing_in_tasks_children_or_runs(tmp_path):
    node, label = NodeProcess(tmp_path / "node", settings={"cluster.group_count": 2}), {"customer": "4711"}
    markers = [MARKERS[kind] for kind in ("flow", "payload", "schedule")]
    try:
        url = node.start()
        with Client(url) as client, Http(url) as http:
            flow = client.jobs.create("flows", markers[0], labels=label, tasks={"a": {}, "b": {"after": ["a"]}})
            for _ in range(2):
                client.complete(client.claim(["a", "b"], wait_s=30)[0].lease_token, "succeeded")
            assert client.jobs.get(flow.job_id).status == "SUCCEEDED"
            parent = client.jobs.create("parents", markers[1], labels=label, wait_for_children=True)
            client.jobs.create_many([NewJob("children", markers[1], parent=parent.job_id)] * 350)
            client.schedules.put("nightly", "runs", markers[2], every_s=86_400, max_concurrency=1, labels=label, tasks={"a": {}})
            for _ in range(2):
                client.schedules.run("nightly")
            kept = client.jobs.create("kept", KEPT_MARKER)
            assert compact(url) == {} and kinds_in(node.data_dir) == {"flow", "payload", "schedule"}
            for command in (
                "schedules delete nightly",
                "jobs cancel --label customer=4711 --yes",
                "jobs discard --label customer=4711 --finished --yes",
                "cluster compact",
            ):
                code, output = run_command(url, *command.split())
                assert code == 0, output
            assert [job.job_id for job in client.jobs.iterate()] == [kept.job_id]
            responses = json.dumps([http.get(f"/v1/{path}") for path in ("jobs", "schedules", "events?limit=1000", "audit", "overview")])
            assert [marker for marker in markers if marker in responses] == []
            assert kinds_in(node.data_dir) == set() and files_with(KEPT_MARKER, node.data_dir)
    finally:
        node.kill()
