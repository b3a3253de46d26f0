"""A cluster of real processes in several sites, such as zones. Each site is a network namespace (`hosts.py`).

Links between sites can drop packets silently. Inside the `with` block, the calling thread is in a further namespace that reaches every
site, and so are the threads and programs that it starts. Nodes require `cluster.token`.

    with open_sites(tmp_path, {"a": ["n1"], "b": ["n2"], "c": ["n3"]}) as cluster:
        cluster.found(["n1", "n2", "n3"])
        cluster.cut("a")
"""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from tests.harness.cluster_process import ASK_S_MAX, READY_S_MAX, START_S_MAX, ClusterProcesses
from tests.harness.hosts import Hosts, open_hosts
from tests.harness.process import NodeProcess, start_fork_server
from wheelsched.client import AsyncClient
from wheelsched.core.tokens import new_token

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
        connection = http.client.HTTPConnection(self._entry(name)["http"], timeout=timeout_s)
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {self.token}"})
            response = connection.getresponse()
            return json.loads(response.read()) if response.status == 200 else None
        except (http.client.HTTPException, OSError):
            return None
        finally:
            connection.close()

    def client(self, names: Iterable[str], **options: Any) -> AsyncClient:
        return AsyncClient([self.nodes[name].url for name in names], token=self.token, **options)


@contextmanager
def open_sites(
    folder: Path, sites: Mapping[str, Sequence[str]], *, group_count: int = 8, settings: Mapping[str, object] | None = None
) -> Iterator[SiteCluster]:
    """Create the sites, given as the names of their nodes, and start no node yet. Skip the test if this machine has no namespaces."""
    start_fork_server()  # it outlives the sites, so it must not start inside one of them
    with ExitStack() as stack:
        hosts = stack.enter_context(open_hosts((*sites, _CALLERS)))
        cluster = SiteCluster(folder, hosts, sites, group_count=group_count, settings=settings or {})
        stack.callback(cluster.kill)
        stack.enter_context(hosts.inside(_CALLERS))
        yield cluster
