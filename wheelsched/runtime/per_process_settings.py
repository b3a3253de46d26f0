"""Derives the settings of each node process on a machine (`cluster.processes`) from the machine's settings.

The first process uses `node.data_dir` itself, like a node on its own. The others' directories are inside it, so one volume holds them all:

    processes/2, processes/3, …   the data directories of the other processes
    processes/peer-secret         on a single machine, the secret with which the processes authenticate each other
    blobs/                        on a single machine, the blobs of all processes
"""

from __future__ import annotations

from pathlib import Path

from msgspec import inspect
from msgspec.structs import replace

from wheelsched.core.node_process_layout import (
    PROCESSES_NAME,
    machines_of,
    process_addresses,
    process_name,
    process_peer_address,
    split_process_name,
)
from wheelsched.core.settings import Settings
from wheelsched.runtime.config import KEYS, data_dir


def process_directory(machine: Settings, number: int) -> Path:
    """Return the data directory of one of a machine's processes."""
    return data_dir(machine) if number == 1 else data_dir(machine) / PROCESSES_NAME / str(number)


def has_local_blobs(process: Settings) -> bool:
    """Return whether a process's blobs are in the data directory of a single machine, so that they would be lost with it."""
    cluster = process.cluster
    if not cluster.nodes:
        return not process.blobs.url
    if cluster.processes == 1 or len(cluster.nodes) > cluster.processes:
        return False
    own = data_dir(process).absolute()
    machine = own if split_process_name(process.node.id)[1] == 1 else own.parent.parent
    return process.blobs.url == (machine / "blobs").as_uri()


def has_shared_blobs(process: Settings) -> bool:
    """Return whether a process's blobs are in a `blobs.url` that the operator has set."""
    return bool(process.blobs.url) and not has_local_blobs(process)


def replicates_blobs(process: Settings) -> bool:
    return not (process.blobs.url or has_local_blobs(process))


def generated_secret_file(machine: Settings) -> Path | None:
    """Return the path of the generated secret that authenticates a machine's node processes to each other.

    Without a secret, any user of the machine could connect to a peer port and bypass the API's authentication.

    A secret is generated only for a cluster on a single machine. So return None if the settings list `cluster.nodes`. Also return None if
    they already give a secret or a certificate for peers.
    """
    cluster = machine.cluster
    if cluster.nodes or cluster.secret_file or cluster.tls.cert_file:
        return None
    return data_dir(machine).absolute() / PROCESSES_NAME / "peer-secret"


def process_settings(machine: Settings) -> list[Settings]:
    """Return the settings of each of a machine's processes, in order. In the result, `cluster.nodes` lists processes and not machines."""
    cluster, count = machine.cluster, machine.cluster.processes
    if count == 1:
        return [machine]

    def share(key: str, total: int) -> int:
        kind = KEYS[key].type
        assert isinstance(kind, inspect.IntType)
        return max(total // count, kind.ge or 1)

    is_alone, store, node = not cluster.nodes, machine.store, machine.node
    common = replace(
        machine,
        cluster=replace(
            cluster,
            nodes=tuple(process for entry in machines_of(machine) for process in process_addresses(entry, count)),
            replication_factor=1 if is_alone else cluster.replication_factor,
            secret_file=str(generated_secret_file(machine) or cluster.secret_file),
            snapshot_mib_per_s=share("cluster.snapshot_mib_per_s", cluster.snapshot_mib_per_s),
        ),
        store=replace(
            store,
            block_cache_mib=share("store.block_cache_mib", store.block_cache_mib),
            write_buffer_mib=share("store.write_buffer_mib", store.write_buffer_mib),
            log_bytes_max=share("store.log_bytes_max", store.log_bytes_max),
        ),
        executor=replace(machine.executor, max_concurrency=share("executor.max_concurrency", machine.executor.max_concurrency)),
    )
    if is_alone and not machine.blobs.url:
        common = replace(common, blobs=replace(machine.blobs, url=(data_dir(machine).absolute() / "blobs").as_uri()))
    return [
        replace(
            common,
            node=replace(
                node,
                id=process_name(node.id, number),
                data_dir=str(process_directory(machine, number)),
                peer_listen=node.peer_listen and process_peer_address(node.peer_listen, number),
                # A single machine is not named, or the cluster would warn for ever that it cannot survive the loss of that machine.
                machine=node.machine or ("" if is_alone else node.id),
            ),
        )
        for number in range(1, count + 1)
    ]
