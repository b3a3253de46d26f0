"""Machines that each run several node processes (`cluster.processes`), as `wheelsched serve` commands on loopback."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.links import free_port_range
from wheelsched.core.node_process_layout import process_name


class Machines(ClusterProcesses):
    """A cluster whose `nodes` are the machines' parent processes. A single machine has no `cluster.nodes` in its file.

    `ports_for` reserves ports for that many processes, if `processes` is going to be raised.
    """

    def __init__(
        self, folder: Path, size: int, processes: int, *, group_count: int, ports_for: int = 0, settings: Mapping[str, object] | None = None
    ) -> None:
        self.processes = processes
        super().__init__(folder, size, group_count=group_count, settings=settings)
        room = max(processes, ports_for)
        width = 2 * room + 1
        first = free_port_range(size * width)
        for index, name in enumerate(self.names):
            self.http_ports[name] = first + index * width
            self.peer_ports[name] = self.http_ports[name] + room + 1
            self.nodes[name] = self._make_node(name, dict(self._settings), None)
        if size == 1:  # It is in the file instead, and only for several processes, because a single one rejects it.
            del self.nodes["n1"].settings["node.peer_listen"]
        self.write_file()

    def _document(self) -> dict[str, Any]:
        document = super()._document()
        document["cluster"]["processes"] = self.processes
        if len(self.names) == 1:
            del document["cluster"]["nodes"], document["cluster"]["replication_factor"]
            document["http"] = {"port": self.http_ports["n1"]}
            if self.processes > 1:
                document["node"]["peer_listen"] = f"127.0.0.1:{self.peer_ports['n1']}"
        return document

    def own_url(self, machine: str, number: int) -> str:
        return f"http://127.0.0.1:{self.http_ports[machine] + number}"

    def pids(self, machine: str) -> dict[str, int]:
        """Return the pids of a machine's processes by node id, from the lock files in their data directories."""
        folder = self.folder / machine
        folders = [folder, *(folder / "processes" / str(number) for number in range(2, self.processes + 1))]
        return {process_name(machine, number): int((each / "wheelsched.pid").read_text()) for number, each in enumerate(folders, start=1)}

    def wait_settled(self) -> dict[str, Any]:
        """Wait until every process is an active member that holds a group and nothing is moving. Return the cluster's description."""
        found: dict[str, Any] = {}

        def is_settled() -> bool:
            found.update(self.ask(self.names[0], "/v1/cluster") or {"nodes": []})
            good = [node for node in found["nodes"] if node["state"] == "active" and node["up"] and node["holds"] and not node["reasons"]]
            return len(good) == len(self.names) * self.processes and found["settled"] and all(group["leader"] for group in found["groups"])

        self.wait("every process holds a group", is_settled, pause_s=0.2)
        return found
