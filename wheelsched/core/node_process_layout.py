"""The names and ports of a machine's node processes (`cluster.processes`), and the checks of that setting.

With several processes, each entry of `cluster.nodes` stands for a machine, and each of its processes is an ordinary node. Processes are
numbered from 1. The first keeps the machine's name and peer port, so an existing node can gain processes without changing its identity.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from wheelsched.core.limits import NAME_PATTERN
from wheelsched.core.settings import NodeAddress, Settings, split_address

PROCESSES_NAME: Final = "processes"  # the folder in a machine's data directory for the processes after the first
# A single machine lists no peer address, so its peer ports start this far above `http.port`.
PEER_PORT_OFFSET: Final = 100
GROUPS_PER_PROCESS_MIN: Final = 2
_PORT_MAX: Final = 65_535
_LATER_PROCESS: Final = re.compile(r"(.+)-p([2-9]|[1-9][0-9])")


def process_name(machine: str, number: int) -> str:
    """Return the node id of a machine's process: `n1` for the first, then `n1-p2`, `n1-p3` and so on."""
    return machine if number == 1 else f"{machine}-p{number}"


def split_process_name(name: str) -> tuple[str, int]:
    """Split a node id such as `n1-p2` into the machine's name and the process's number. An id without the suffix is process 1."""
    found = _LATER_PROCESS.fullmatch(name)
    return (found[1], int(found[2])) if found else (name, 1)


def process_names(machines: Iterable[str], count: int) -> list[str]:
    """Return the node ids of all processes on the named machines, given that each machine runs `count` processes."""
    return [process_name(machine, number) for machine in machines for number in range(1, count + 1)]


def own_http_port(shared_port: int, number: int) -> int:
    """Return the HTTP port that belongs to one process of a machine alone.

    `number` is the process's number, from 1. `shared_port` is the port on which all of the machine's processes accept requests.
    """
    return shared_port + number


def process_peer_address(first: str, number: int) -> str:
    """Return the address at which other nodes reach process `number` of a machine. `first` is the address of its process 1."""
    return _with_port(first, split_address(first)[1] + number - 1)


def process_addresses(machine: NodeAddress, count: int) -> list[NodeAddress]:
    """Return the entries that replace a machine's entry in `cluster.nodes`, one for each of its processes."""
    shared_port = split_address(machine.http)[1]
    return [
        NodeAddress(
            id=process_name(machine.id, number),
            http=_with_port(machine.http, own_http_port(shared_port, number)),
            peer=process_peer_address(machine.peer, number),
        )
        for number in range(1, count + 1)
    ]


def machines_of(settings: Settings) -> tuple[NodeAddress, ...]:
    """Return the addresses of the cluster's machines, as listed in `cluster.nodes`.

    If that list is empty, return only this machine. Its processes then connect to each other over loopback, unless `node.peer_listen` is
    set.
    """
    if settings.cluster.nodes:
        return settings.cluster.nodes
    host, port = settings.http.host, settings.http.port
    peer = settings.node.peer_listen or f"127.0.0.1:{port + PEER_PORT_OFFSET}"
    return (NodeAddress(id=settings.node.id, http=f"[{host}]:{port}" if ":" in host else f"{host}:{port}", peer=peer),)


def _with_port(address: str, port: int) -> str:
    return f"{address.rpartition(':')[0]}:{port}"


def process_errors(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield (setting name, message) for everything that keeps a machine from running `cluster.processes` processes."""
    cluster, count = settings.cluster, settings.cluster.processes
    if count == 1:
        return
    key, start = "cluster.processes", f"cluster.processes {count}"
    if settings.store.kind == "memory":
        yield key, f"{start} needs store.kind rocksdb, because a process that is restarted must find its data again"
    if settings.clock.kind == "virtual":
        yield key, f"{start} needs clock.kind real, because processes cannot share a virtual clock"
    machines = machines_of(settings)
    # Machines beyond the smallest possible cluster are not counted, so that adding one never makes the others' settings invalid.
    total = count * min(len(machines), cluster.replication_factor)
    if cluster.group_count < (needed := GROUPS_PER_PROCESS_MIN * total):
        enough = 1 << (needed - 1).bit_length()
        remedy = f", or set cluster.group_count to {enough} (existing data needs a backup and restore)" if enough <= 128 else ""
        yield key, f"{total} processes need {needed} groups, but cluster.group_count is {cluster.group_count}; lower {key}{remedy}"
    for machine in machines:
        if split_process_name(machine.id)[1] > 1:
            yield key, f"{start} reserves ids that end in -p2, -p3 and so on for processes; give {machine.id} another id"
        elif not re.fullmatch(NAME_PATTERN, process_name(machine.id, count)):
            yield key, f"{start} makes the id {machine.id} too long by adding -p{count}; shorten it"
    if not settings.http.port:
        yield "http.port", f"{start} needs a fixed http.port, not 0, because each process's own port is counted from it"
    elif problem := next(_port_problems(settings, machines), ""):
        yield key, f"with {start}, {problem}"


def _port_problems(settings: Settings, machines: tuple[NodeAddress, ...]) -> Iterator[str]:
    """Yield an error message for each port that the machines' processes need but that is out of range or used twice.

    This checks both the addresses in `machines` and the addresses that this machine actually listens on, which may differ.
    """
    count = settings.cluster.processes
    listening = [
        NodeAddress(id=own.id, http=_with_port(own.http, settings.http.port), peer=settings.node.peer_listen or own.peer)
        for own in machines
        if own.id == settings.node.id
    ]
    for entries, by_host in ((machines, True), (listening, False)):
        users: dict[tuple[str, int], str] = {}
        for machine in entries:
            wanted = [(machine.http, f"the shared HTTP port of {machine.id}")]
            for process in process_addresses(machine, count):
                wanted += [(process.http, f"the own HTTP port of {process.id}"), (process.peer, f"the peer port of {process.id}")]
            for address, user in wanted:
                host, port = split_address(address)
                if port > _PORT_MAX:
                    yield f"{user} would be {port:,}, which is above {_PORT_MAX:,}; choose a lower port"
                elif (first := users.setdefault((host if by_host else "", port), user)) != user:
                    yield f"{address} would be both {first} and {user}; leave {count} free ports above each HTTP and peer port"
