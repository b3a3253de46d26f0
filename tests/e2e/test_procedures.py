"""The operator's procedures for clusters, regions, storage and security in docs/operate/, with real processes under load."""

from __future__ import annotations

import shutil
from contextlib import contextmanager

import pytest
from http_calls import wait_until
from test_backup_processes import listed
from test_machine_processes import WAIT_S, Producer, create_jobs, succeeds

from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.links import free_ports
from tests.harness.machines import Machines
from tests.harness.releases import BESIDE_LAST_RELEASE, RELEASES, release_tree
from tests.harness.risks import placement_risks
from tests.support import operations
from tests.support.operations import restart, voter_counts, wait_settled
from wheelsched.cli import main
from wheelsched.model.formats import NEWEST_FORMAT

pytestmark = [pytest.mark.linux, pytest.mark.timeout(600)]


@pytest.fixture
def make_cluster(tmp_path):
    made = []

    def make(size, *arguments, kind=ClusterProcesses, group_count=4, **options):
        made.append(kind(tmp_path / f"cluster{len(made)}", size, *arguments, group_count=group_count, **options))
        return made[-1]

    yield make
    for cluster in made:
        cluster.kill()
    assert not [node.log() for cluster in made for node in cluster.nodes.values() if "Traceback" in node.log()]


def exit_code_of(*arguments):
    with pytest.raises(SystemExit) as ended:
        main([*map(str, arguments)])
    return ended.value.code or 0


def operate(cluster, at, *arguments):
    """Run `wheelsched cluster …` against a node, and repeat it if it meets an election."""
    code = wait_until(lambda: {exit_code_of("cluster", *arguments, "--url", cluster.nodes[at].url)} - {5}, timeout_s=WAIT_S, every_s=0.5)
    assert code == {0}


def addresses(cluster, name):
    return "--http", f"127.0.0.1:{cluster.http_ports[name]}", "--peer", f"127.0.0.1:{cluster.peer_ports[name]}"


def erase(node):
    node.kill()
    shutil.rmtree(node.data_dir)


def refusal_of(node):
    """Start a node that must refuse to run, and return its last line."""
    node.spawn()
    assert node.exit_code(WAIT_S) == 1
    return node.log_tail(1)


def jobs_at(cluster, name, queue="mail"):
    return succeeds(cluster.nodes[name].url, lambda http: listed(http, queue)).keys()


@contextmanager
def under_load(cluster, *, read_at):
    """Create jobs at all nodes during the block, and check afterwards that every acknowledged job exists."""
    producer = Producer([node.url for node in cluster.nodes.values()])
    producer.start()
    try:
        wait_until(lambda: producer.acknowledged, timeout_s=WAIT_S)
        yield
        count = len(producer.acknowledged)
        wait_until(lambda: len(producer.acknowledged) > count + 10, timeout_s=WAIT_S)
    finally:
        producer.stopping.set()
        producer.join()
    assert set(producer.acknowledged) <= jobs_at(cluster, read_at)


def test_a_single_node_grows_to_three_replicas_and_survives_a_lost_disk(make_cluster):
    cluster = make_cluster(1)
    first, serve = cluster.nodes["n1"], cluster.nodes["n1"].command
    first.command = ("dev", "--data-dir", str(first.data_dir), "--port", str(cluster.http_ports["n1"]))
    first.settings |= {"cluster.name": "processes", "cluster.group_count": cluster.group_count}
    peer_listen = first.settings.pop("node.peer_listen")
    first.start()
    with under_load(cluster, read_at="n1"):
        first.command, first.settings["node.peer_listen"] = serve, peer_listen
        restart(cluster, "n1")
        for name in ("n2", "n3"):
            node = cluster.add(name)
            operate(cluster, "n1", "add", name, *addresses(cluster, name))
            node.start()
        wait_settled(cluster, "n1")

        cluster.replication_factor = 3
        cluster.write_file()
        restart(cluster, "n2")
        (warning,) = placement_risks(wait_settled(cluster, "n1", placement_risks))
        assert "cluster.replication_factor is 3 on n2, but the cluster uses 1" in warning
        operations.change_replication_factor(cluster, 3)

        # A service manager starts the emptied node before the operator has replaced it.
        erase(cluster.nodes["n3"])
        assert "wheelsched cluster replace n3" in refusal_of(cluster.nodes["n3"])
        assert "n3 has lost its data directory" in placement_risks(cluster.ask("n1", "/v1/cluster"))[0]
        operate(cluster, "n1", "replace", "n3")
        cluster.nodes["n3"].start()
        found = wait_settled(cluster, "n1", lambda found: len(found["nodes"]) == 3)
        assert (voter_counts(found), placement_risks(found)) == ({3}, [])


def test_five_replicas_survive_two_failures_and_the_cluster_shrinks_again(make_cluster):
    cluster = make_cluster(5)
    cluster.start()
    with under_load(cluster, read_at="n1"):
        operations.change_replication_factor(cluster, 5)
        for name in ("n4", "n5"):
            cluster.nodes[name].kill()
        cluster.wait("every group is led", lambda: len(cluster.leaders()) == cluster.group_count)
        for name in ("n4", "n5"):
            cluster.nodes[name].start()
        operations.change_replication_factor(cluster, 3)

        operate(cluster, "n1", "drain", "n4", "--watch")
        assert cluster.led_by("n4") == []
        operate(cluster, "n1", "add", "n4", *addresses(cluster, "n4"), "--watch")
        removed = cluster.leave_out("n5")
        try:
            operate(cluster, "n1", "remove", "n5", "--watch")
            assert removed.exit_code(WAIT_S) == 0
        finally:
            removed.kill()
        cluster.leave_out("n4").kill()
        operate(cluster, "n1", "remove", "n4", "--force", "--watch")
        assert voter_counts(wait_settled(cluster, "n1")) == {3}


def test_zones_and_a_new_address_are_set_by_restarts(make_cluster):
    cluster = make_cluster(4)
    cluster.start()
    with under_load(cluster, read_at="n1"):
        old_port, cluster.peer_ports["n4"] = cluster.peer_ports["n4"], free_ports(1)[0]
        cluster.write_file()
        cluster.nodes["n4"].settings["node.peer_listen"] = f"127.0.0.1:{cluster.peer_ports['n4']}"
        for name, zone in zip(("n4", "n3", "n2", "n1"), "abcc", strict=True):
            restart(cluster, name, {"node.zone": zone})
        found = wait_settled(cluster, "n1", lambda found: all(node["zone"] for node in found["nodes"]))
        assert str(old_port) not in found["nodes"][3]["peer"] and placement_risks(found) == []
        for group in found["groups"]:
            assert {"n3", "n4"} < {replica["node"] for replica in group["replicas"] if replica["role"] == "voter"}
        cluster.wait("n4 leads group 0", lambda: 0 in cluster.led_by("n4") or operate(cluster, "n1", "transfer", "0", "n4"), pause_s=2)


def test_the_secret_is_rotated_and_tls_is_turned_on(make_cluster, tmp_path):
    cluster = make_cluster(3, settings=operations.secret_settings(tmp_path))
    authority = Authority(tmp_path)
    cluster.start()
    shutil.copy(tmp_path / "secret", tmp_path / "old")
    with under_load(cluster, read_at="n1"):
        # Only new connections use a secret, so restart a node after each step.
        operations.rotate_secret(cluster, tmp_path, after_step=lambda: restart(cluster, "n3"))
        operations.turn_on_tls(cluster, authority)
    cluster.wait("all connections use TLS", lambda: operations.uses_tls(cluster) == {True})

    node = cluster.nodes["n3"]
    for settings, reason in (
        ({"cluster.secret_file": tmp_path / "old"}, "failed to authenticate with the cluster secret"),
        ({"cluster.secret_file": tmp_path / "secret", "cluster.tls.mode": "accept"}, "peer_not_connected"),  # it connects without TLS
    ):
        node.kill()
        node.log_path.write_text("")
        node.settings |= settings
        node.spawn()
        cluster.wait(reason, lambda reason=reason: reason in node.log())
        assert not any(peer["accepted"] for peer in cluster.ask("n1", "/status")["peers"] if peer["node"] == "n3")


def test_nodes_in_different_steps_of_a_rotation_and_of_the_previous_release_connect(make_cluster, tmp_path):
    (tmp_path / "old").write_text("the old secret of the cluster")
    (tmp_path / "new").write_text("the new secret of the cluster")
    cluster = make_cluster(3, settings={"cluster.secret_file": tmp_path / "old"} | BESIDE_LAST_RELEASE)
    authority = Authority(tmp_path)
    for name in ("n1", "n2"):
        cluster.nodes[name].settings |= operations.tls_settings(authority, name)
        cluster.nodes[name].settings |= {"cluster.tls.mode": "accept", "cluster.extra_secret_file": tmp_path / "new"}
    cluster.nodes["n3"].release = release_tree(RELEASES[-1])
    cluster.start()
    wait_settled(cluster, "n3")
    cluster.nodes["n3"].kill()
    swapped = {"cluster.secret_file": tmp_path / "new", "cluster.extra_secret_file": tmp_path / "old", "cluster.tls.mode": "prefer"}
    restart(cluster, "n2", swapped)
    assert len(create_jobs(cluster.nodes["n2"].url, range(10))) == 10


def test_a_damaged_replica_is_found_and_rebuilt(make_cluster):
    cluster = make_cluster(3, settings={"store.check_interval_s": 1, "store.rebuild_damaged": "true"})
    cluster.start()
    cold = operations.store_cold_jobs(cluster.nodes["n1"].url)

    def has_table_after_restart(name):
        """A follower may not have received the jobs yet, because they need only a majority."""
        restart(cluster, name)
        return operations.jobs_tables(cluster.nodes[name].data_dir)

    cluster.wait("n2 has a table of jobs", lambda: has_table_after_restart("n2"), pause_s=1)
    cluster.wait("n3 has a table of jobs", lambda: has_table_after_restart("n3"), pause_s=1)
    with under_load(cluster, read_at="n2"):
        table = operations.rebuild(cluster, "n2")
    assert table.name in cluster.nodes["n2"].log()

    # While another node is down, the damaged one reports the damage and keeps the majority.
    cluster.nodes["n1"].kill()
    table = operations.damage_jobs_table(cluster.nodes["n3"].data_dir)
    cluster.wait("the warning", lambda: table.name in str((cluster.ask("n2", "/v1/cluster") or {}).get("risks")), pause_s=0.2)
    assert len(create_jobs(cluster.nodes["n2"].url, range(10))) == 10
    cluster.nodes["n1"].start()
    assert cluster.nodes["n3"].exit_code(WAIT_S) == 1
    assert jobs_at(cluster, "n2", "cold") == cold


def test_a_node_that_has_read_a_damaged_block_names_the_remedy_and_does_not_return(make_cluster, tmp_path):
    cluster = make_cluster(1, settings={"store.check_interval_s": 0})
    node = cluster.nodes["n1"]
    cluster.start()
    cold = operations.store_cold_jobs(node.url)
    restart(cluster, "n1")
    node.terminate(WAIT_S)
    shutil.copytree(node.data_dir, tmp_path / "copy")
    table = operations.damage_jobs_table(node.data_dir)
    assert exit_code_of("backup", tmp_path / "backup", "--url", node.start()) != 0
    assert node.exit_code(WAIT_S) == 70
    for last_line in (node.log_tail(1), refusal_of(node)):
        assert table.name in last_line and "Restore a backup" in last_line and "cluster replace" in last_line

    shutil.rmtree(node.data_dir)
    shutil.copytree(tmp_path / "copy", node.data_dir)
    node.start()
    assert jobs_at(cluster, "n1", "cold") == cold


def test_the_last_survivor_is_backed_up_and_restored_into_more_groups(make_cluster, tmp_path, capsys):
    lost = make_cluster(3)
    lost.start()
    survivor = lost.nodes["n3"]
    lost.nodes["n1"].kill()  # every write now needs the survivor
    producer = Producer([lost.nodes["n2"].url])
    producer.start()
    try:
        wait_until(lambda: len(producer.acknowledged) >= 50, timeout_s=WAIT_S)
        assert exit_code_of("backup", tmp_path / "backup", "--data-dir", survivor.data_dir) == 1
        assert "is in use by process" in capsys.readouterr().err
        lost.kill()
    finally:
        producer.stopping.set()
        producer.join()

    def files():
        return {file: file.read_bytes() for file in (survivor.data_dir / "db").iterdir()}

    before = files()
    assert exit_code_of("backup", tmp_path / "backup", "--data-dir", survivor.data_dir) == 0
    assert exit_code_of("verify", tmp_path / "backup") == 0
    assert files() == before

    new = make_cluster(3, group_count=8)
    assert exit_code_of("restore", tmp_path / "backup", "-c", new.file, "--no-hold") == 0
    new.start()
    assert set(producer.acknowledged) <= jobs_at(new, "n1")


def test_regions_fail_over_and_go_back(make_cluster, tmp_path, capsys):
    cluster = make_cluster(3, group_count=2)
    old, new = cluster.names, ("s1", "s2", "s3")
    own_file = shutil.copy(cluster.file, cluster.folder / "old.yaml")  # it lists only the old nodes
    for name in old:
        cluster.nodes[name].command = ("serve", "-c", str(own_file), "--node", name)
    cluster.start()
    wait_settled(cluster, "n1", lambda found: found["format"] == NEWEST_FORMAT)
    jobs = create_jobs(cluster.nodes["n1"].url, range(20))
    for name in new:
        cluster.add(name)
        operate(cluster, "n1", "add", name, *addresses(cluster, name), "--standby")
    for name in new:
        cluster.nodes[name].spawn()
    wait_settled(cluster, "n1", lambda found: all(replica["lag"] == 0 for group in found["groups"] for replica in group["replicas"]))

    assert exit_code_of("backup", tmp_path / "backup", "--url", cluster.nodes["n1"].url) == 0
    both_regions = tmp_path / "both.yaml"
    both_regions.write_text(cluster.file.read_text().replace(str(cluster.folder), str(tmp_path / "restored")))
    assert exit_code_of("restore", tmp_path / "backup", "-c", both_regions, "--node", "n1") == 0
    assert "warning: s1, s2, s3 will vote" in capsys.readouterr().out

    for name in old:
        cluster.nodes[name].kill()
    promote = ("cluster", "promote", "--force", "--hold", "--watch", "--url", cluster.nodes["s1"].url)
    wait_until(lambda: exit_code_of(*promote) == 0, timeout_s=WAIT_S, every_s=0.5)
    operate(cluster, "s1", "release")
    assert jobs_at(cluster, "s1") == jobs

    # A service manager brings an old node back. It stops, and then refuses to start.
    cluster.nodes["n1"].spawn()
    cluster.nodes["n1"].exit_code(WAIT_S)
    assert "promoted without n1" in refusal_of(cluster.nodes["n1"])

    with under_load(cluster, read_at="n1"):
        for name in old:
            erase(cluster.nodes[name])
            cluster.nodes[name].settings["node.join_only"] = "true"
            cluster.nodes[name].spawn()  # before it has been added, and with its old file
        cluster.wait("they wait", lambda: all("only joins an existing cluster" in cluster.nodes[name].log() for name in old))
        for name in old:
            operate(cluster, "s1", "add", name, *addresses(cluster, name), "--standby")
        wait_settled(cluster, "s1", lambda found: len(found["nodes"]) == 6)
        wait_until(
            lambda: exit_code_of("cluster", "promote", "--watch", "--url", cluster.nodes["n1"].url) == 0, timeout_s=WAIT_S, every_s=1
        )
        wait_settled(cluster, "n1", lambda found: {group["leader"] for group in found["groups"]} <= set(old))
    assert jobs <= jobs_at(cluster, "n1")


def test_a_machine_notices_a_lost_directory_and_drops_a_process(make_cluster):
    machine = make_cluster(1, 3, kind=Machines, group_count=8)
    node, third = machine.nodes["n1"], machine.folder / "n1/processes/3"
    machine.start()
    machine.wait_settled()
    jobs = create_jobs(node.url, range(20))
    node.terminate(WAIT_S)
    third.rename(machine.folder / "aside")
    node.spawn()

    def reasons():
        return succeeds(machine.own_url("n1", 1), lambda http: http.call("GET", "/readyz").body["reasons"])

    wait_until(lambda: "n1-p3 has lost its data directory" in str(reasons()), timeout_s=WAIT_S)
    wait_until(lambda: "knows n1-p3 with a different data directory" in node.log(), timeout_s=WAIT_S)
    node.terminate(WAIT_S)
    shutil.rmtree(third)
    (machine.folder / "aside").rename(third)
    machine.start()

    assert exit_code_of("cluster", "remove", "n1-p3", "--watch", "--url", machine.own_url("n1", 1)) == 0
    wait_until(lambda: "process_removed" in node.log(), timeout_s=WAIT_S)
    shutil.rmtree(third)
    machine.processes = 2
    machine.write_file()
    restart(machine, "n1")
    machine.wait_settled()
    assert jobs_at(machine, "n1") == jobs


def test_a_machine_that_is_added_again_gets_all_its_processes_back(make_cluster):
    machines = make_cluster(2, 2, kind=Machines, group_count=8)
    machines.replication_factor = 1
    machines.write_file()
    machines.start()
    machines.wait_settled()
    jobs = create_jobs(machines.nodes["n1"].url, range(20))
    for name in ("n2-p2", "n2"):
        operate(machines, "n1", "remove", name, "--watch")
    machines.nodes["n2"].exit_code(WAIT_S)
    erase(machines.nodes["n2"])
    operate(machines, "n1", "add", "n2", *addresses(machines, "n2"))
    machines.nodes["n2"].start()
    machines.wait_settled()
    assert jobs_at(machines, "n2") == jobs
