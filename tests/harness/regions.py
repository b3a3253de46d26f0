"""A cluster of real processes in several sites, which are zones or regions. Each site is a network namespace (`hosts.py`).

Links between sites can be slow, and can drop packets silently. Inside the `with` block, the calling thread is in a further namespace that
reaches every site without delay, and so are the threads and programs that it starts. Nodes require `cluster.token`.

    with open_regions(tmp_path) as cluster:        # n1 to n3 are active, s1 to s3 are standby nodes and have caught up
        cluster.cut("west")
        cluster.post("s1", "/v1/cluster:promote", {"force": True})
"""

from __future__ import annotations

import http.client
import json
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import combinations
from pathlib import Path
from typing import Any, Final

from tests.harness.cluster_process import ASK_S_MAX, READY_S_MAX, START_S_MAX, ClusterProcesses
from tests.harness.hosts import Hosts, open_hosts
from tests.harness.process import NodeProcess, start_fork_server
from wheelsched.client import AsyncClient
from wheelsched.core.schemas.problem import from_problem
from wheelsched.core.tokens import new_token

ACTIVE: Final = ("n1", "n2", "n3")
STANDBY: Final = ("s1", "s2", "s3")
REGIONS: Final = {"east": ACTIVE, "west": STANDBY}
ROUND_TRIP_S: Final = 0.08
_CALLERS: Final = "callers"


class SiteCluster(ClusterProcesses):
    """See `open_sites`. `nodes` has every node of every site; `names` has those that the configuration file lists so far."""

    def __init__(
        self, folder: Path, hosts: Hosts, sites: Mapping[str, Sequence[str]], *, group_count: int, settings: Mapping[str, object]
    ) -> None:
        super().__init__(folder, 0, group_count=group_count, settings=settings)
        self.replication_factor = 3
        self.hosts, self.sites, self.token = hosts, sites, new_token()
        self.site_of = {name: site for site, names in sites.items() for name in names}
        (folder / "token").write_text(self.token)
        (folder / "secret").write_text(new_token())
        self._settings |= {
            "auth.mode": "token",
            "auth.admin_token_file": folder / "token",
            "cluster.secret_file": folder / "secret",
            "http.behind_proxy": "true",
        }
        for number, (name, site) in enumerate(self.site_of.items()):
            self.http_ports[name], self.peer_ports[name] = 8_000 + number, 7_000 + number
            node = self.nodes[name] = self._make_node(name, dict(self._settings), None)
            del node.settings["node.peer_listen"]
            node.url, node.namespace = f"http://{self._entry(name)['http']}", hosts.namespace(site)

    def _entry(self, name: str) -> dict[str, str]:
        address = self.hosts.addresses[self.site_of[name]]
        return {"id": name, "http": f"{address}:{self.http_ports[name]}", "peer": f"{address}:{self.peer_ports[name]}"}

    def _document(self) -> dict[str, Any]:
        document = super()._document()
        document["cluster"]["nodes"] = [self._entry(name) for name in self.names]
        return document

    # Starting nodes.

    def found(self, names: Sequence[str]) -> None:
        """Start a new cluster of these nodes, and return when they are ready."""
        self.names = tuple(names)
        self.write_file()
        self.start_nodes(names)
        self.wait_ready(names)

    def join(self, names: Sequence[str], *, through: str, standby: bool = False) -> None:
        """Add nodes at the node `through`, and start them with empty data directories. They may have been members before."""
        if standby:
            self.wait("format 2", lambda: (self.ask(through, "/v1/cluster") or {}).get("format", 0) >= 2)
        for name in names:
            self.nodes[name].kill()
            shutil.rmtree(self.nodes[name].data_dir, ignore_errors=True)
            self.post(through, "/v1/cluster/nodes", self._entry(name) | ({"standby": True} if standby else {}))
        self.names = tuple(dict.fromkeys((*self.names, *names)))
        self.write_file()
        self.start_nodes(names)

    def start_nodes(self, names: Iterable[str]) -> None:
        """Start these nodes, and return when they listen."""
        nodes: list[NodeProcess] = [self.nodes[name] for name in names]
        for node in nodes:
            node.spawn()
        for node in nodes:
            node.wait_ready(START_S_MAX)

    def wait_settled(self, name: str, timeout_s: float = READY_S_MAX) -> Any:
        """Wait until every member is up and active, every group has a leader, and no replica moves. Return that node's `/v1/cluster`."""
        found: Any = None

        def is_settled() -> bool:
            nonlocal found
            found = self.ask(name, "/v1/cluster")
            is_whole = found is not None and all(node["up"] and node["state"] == "active" for node in found["nodes"])
            return is_whole and found.get("settled", True) and all(group["leader"] for group in found["groups"])

        self.wait("the cluster has settled", is_settled, timeout_s, pause_s=0.25)
        return found

    # The network.

    def cut(self, site: str, *, from_callers: bool = False) -> None:
        """Drop every packet between a site and the other sites. With `from_callers`, the test cannot reach it either."""
        for other in (*self.sites, *([_CALLERS] if from_callers else [])):
            if other != site:
                self.hosts.drop(site, other)
                self.hosts.drop(other, site)

    def heal(self) -> None:
        self.hosts.restore()

    # Calling nodes.

    def ask(self, name: str, path: str, timeout_s: float = ASK_S_MAX) -> Any:
        """Return the JSON of a successful GET, or else None."""
        try:
            status, body = self._request(name, "GET", path, None, timeout_s)
        except (http.client.HTTPException, OSError):
            return None
        return json.loads(body) if status == 200 else None

    def post(self, name: str, path: str, body: Any = None, timeout_s: float = 60.0) -> Any:
        """Return the JSON of the response to a POST, or raise the error that it describes."""
        status, answer = self._request(name, "POST", path, json.dumps(body or {}), timeout_s)
        if status >= 400:
            raise from_problem(json.loads(answer))
        return json.loads(answer)

    def metric(self, name: str, metric: str) -> float:
        """Return a node's sample of a metric that has no labels. The name is given without its prefix."""
        lines = self._request(name, "GET", "/metrics", None, ASK_S_MAX)[1].decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"wheelsched_{metric} "))

    def client(self, names: Iterable[str], **options: Any) -> AsyncClient:
        return AsyncClient([self.nodes[name].url for name in names], token=self.token, **options)

    def command(self, name: str, *arguments: str, timeout_s: float = 600.0) -> subprocess.CompletedProcess[str]:
        """Run `wheelsched ARGUMENTS` against a node."""
        line = [sys.executable, "-m", "wheelsched.cli", *arguments, "--url", self.nodes[name].url, "--token-file", self.folder / "token"]
        return subprocess.run(line, capture_output=True, text=True, timeout=timeout_s, check=False)

    def _request(self, name: str, method: str, path: str, body: str | None, timeout_s: float) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection(self._entry(name)["http"], timeout=timeout_s)
        try:
            connection.request(method, path, body, {"Authorization": f"Bearer {self.token}"})
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()


@contextmanager
def open_sites(
    folder: Path,
    sites: Mapping[str, Sequence[str]],
    *,
    round_trip_s: float = 0.0,
    group_count: int = 8,
    settings: Mapping[str, object] | None = None,
) -> Iterator[SiteCluster]:
    """Create the sites, given as the names of their nodes, and start no node yet. Skip the test if this machine has no namespaces."""
    start_fork_server()  # it outlives the sites, so it must not start inside one of them
    with ExitStack() as stack:
        hosts = stack.enter_context(open_hosts((*sites, _CALLERS)))
        for one, other in combinations(sites, 2) if round_trip_s else ():
            stack.enter_context(hosts.delayed(one, other, round_trip_s / 2))
        cluster = SiteCluster(folder, hosts, sites, group_count=group_count, settings=settings or {})
        stack.callback(cluster.kill)
        stack.enter_context(hosts.inside(_CALLERS))
        yield cluster


@contextmanager
def open_regions(
    folder: Path, *, round_trip_s: float = ROUND_TRIP_S, group_count: int = 8, settings: Mapping[str, object] | None = None
) -> Iterator[SiteCluster]:
    """Run the `ACTIVE` nodes in the site "east", and the `STANDBY` nodes, with copies of all groups, in "west"."""
    with open_sites(folder, REGIONS, round_trip_s=round_trip_s, group_count=group_count, settings=settings) as cluster:
        cluster.found(ACTIVE)
        cluster.join(STANDBY, through=ACTIVE[0], standby=True)
        cluster.wait_settled(ACTIVE[0])
        yield cluster
