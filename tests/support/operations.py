"""The manual's procedures for a running cluster, step by step. Tests check that they lose no job."""

from __future__ import annotations

import base64
import random
import secrets
import signal
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import NodeProcess
from wheelsched.client import Client, NewJob


def secret_settings(folder: Path) -> dict[str, object]:
    """Write a cluster secret and an empty extra secret, and return the settings that name them."""
    (folder / "secret").write_text(secrets.token_hex(16))
    (folder / "extra").write_text("")
    return {"cluster.secret_file": folder / "secret", "cluster.extra_secret_file": folder / "extra"}


def wait_settled(cluster: ClusterProcesses, at: str, condition: Callable[[Any], object] = lambda _found: True) -> Any:
    """Wait until all members are up, all groups are led, no replica moves and the condition holds. Return `/v1/cluster`."""
    found: Any = None

    def is_settled() -> bool:
        nonlocal found
        found = cluster.ask(at, "/v1/cluster")
        is_whole = found is not None and all(node["up"] and node["state"] == "active" for node in found["nodes"])
        return is_whole and found["settled"] and all(group["leader"] for group in found["groups"]) and bool(condition(found))

    cluster.wait("the cluster has settled", is_settled, pause_s=0.2)
    return found


def voter_counts(found: Any) -> set[int]:
    """Return the numbers of voters that the data groups in `/v1/cluster` have."""
    return {sum(replica["role"] == "voter" for replica in group["replicas"]) for group in found["groups"] if group["group"] != "meta"}


def restart(cluster: ClusterProcesses, name: str, settings: Mapping[str, object] | None = None) -> None:
    """Stop a node, start it with additional settings, and wait until it is ready."""
    node = cluster.nodes[name]
    assert node.terminate(120)[0] == 0
    node.settings |= settings or {}
    node.start()
    cluster.wait_ready([name])


def restart_all(cluster: ClusterProcesses, settings: Mapping[str, object] | None = None) -> None:
    for name in cluster.names:
        restart(cluster, name, settings)


def reload(node: NodeProcess) -> None:
    """Make a node read its files again, and give it time to. The nodes share their cores, so they would delay each other otherwise."""
    node.signal(signal.SIGHUP)
    time.sleep(0.2)


def change_replication_factor(cluster: ClusterProcesses, factor: int) -> None:
    cluster.replication_factor = factor
    cluster.write_file()
    for node in cluster.nodes.values():
        reload(node)
    wait_settled(cluster, cluster.names[0], lambda found: voter_counts(found) == {factor} and found["replication_factor"] == factor)


def rotate_secret(cluster: ClusterProcesses, folder: Path, *, after_step: Callable[[], None] = lambda: None) -> None:
    """Replace the secret that `secret_settings` wrote. The nodes share the files, but each rereads them at its own time."""
    old, new = (folder / "secret").read_text(), secrets.token_hex(16)
    for secret, extra in ((old, new), (new, old), (new, "")):
        counts = {name: node.log().count("file_reloaded") for name, node in cluster.nodes.items()}
        (folder / "secret").write_text(secret)
        (folder / "extra").write_text(extra)
        for name, node in cluster.nodes.items():
            reload(node)
            cluster.wait(f"{name} has reloaded", lambda name=name, node=node: node.log().count("file_reloaded") > counts[name])  # type: ignore[misc]  # noqa: B023
        after_step()


def tls_settings(authority: Authority, name: str) -> dict[str, object]:
    issued = authority.issue(name, f"DNS:{name}")
    return {"cluster.tls.cert_file": issued.cert_file, "cluster.tls.key_file": issued.key_file, "cluster.tls.ca_file": authority.ca_file}


def uses_tls(cluster: ClusterProcesses) -> set[bool]:
    """Return the values of `tls` that the nodes report for their peers."""
    return {peer["tls"] for name in cluster.names for peer in cluster.ask(name, "/status")["peers"]}


def turn_on_tls(cluster: ClusterProcesses, authority: Authority) -> None:
    for name in cluster.names:
        restart(cluster, name, tls_settings(authority, name) | {"cluster.tls.mode": "accept"})
    restart_all(cluster, {"cluster.tls.mode": "prefer"})
    cluster.wait("all connections use TLS", lambda: uses_tls(cluster) == {True})
    restart_all(cluster, {"cluster.tls.mode": "require"})


def store_cold_jobs(url: str) -> set[str]:
    """Create jobs that nothing reads for a day, with payloads that fill many blocks of a table file. Return their ids."""
    payloads = (base64.b64encode(random.Random(number).randbytes(3_000)).decode() for number in range(200))
    with Client(url) as client:
        return {job.job_id for job in client.jobs.create_many(NewJob("cold", payload, delay_s=86_400) for payload in payloads)}


def jobs_tables(data_dir: Path) -> list[Path]:
    return [file for file in (data_dir / "db").glob("*.sst") if b"namejobs" in file.read_bytes()]


def damage_jobs_table(data_dir: Path) -> Path:
    """Invert eight bytes in the largest table file of the `jobs` family, and return the file. A restart writes such a file."""
    table = max(jobs_tables(data_dir), key=lambda file: file.stat().st_size)
    with table.open("r+b") as file:
        file.seek(table.stat().st_size * 3 // 8)
        inverted = bytes(byte ^ 0xFF for byte in file.read(8))
        file.seek(-8, 1)
        file.write(inverted)
    return table


def rebuild(cluster: ClusterProcesses, name: str) -> Path:
    """Damage a running node that has `store.rebuild_damaged`, and restart it when it stops, as a service manager does. Return the file."""
    node = cluster.nodes[name]
    table = damage_jobs_table(node.data_dir)
    assert node.exit_code(120) == 1
    node.start(120)
    wait_settled(cluster, name, lambda found: len(found["nodes"]) == len(cluster.names))
    cluster.wait("the damaged database is deleted", lambda: not (node.data_dir / "db.damaged").exists())
    return table
