"""Runs a cluster as real processes on free loopback ports. Each is `wheelsched serve -c FILE --node nX`, with one shared file."""

from __future__ import annotations

import http.client
import json
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

import yaml

from tests.harness.certificates import Authority
from tests.harness.links import free_ports
from tests.harness.process import NodeFailed, NodeProcess
from wheelsched.core.ids import group_of, keyed_job_id

# A new cluster waits for all its nodes, and each imports a lot of code on a machine that may be busy.
START_S_MAX: Final = 120.0
READY_S_MAX: Final = 120.0
ASK_S_MAX: Final = 5.0
LOOK_S: Final = 0.02


class ClusterProcesses:
    """A cluster's processes, in `nodes` by name. None runs until `start` is called.

    With `proxied`, each node listens on its port in `listen_ports`, and its peers connect to the one in `peer_ports`. The test runs the
    proxies between the two with `links.run_links`.

    With `authority`, the nodes use TLS for clients and peers, so they cannot be `proxied`. With `domain`, their addresses are host
    names in it, which the caller must make resolve to 127.0.0.1.
    """

    def __init__(
        self,
        folder: Path,
        size: int = 3,
        *,
        group_count: int = 8,
        settings: Mapping[str, object] | None = None,
        proxied: bool = False,
        data_dirs: Mapping[str, Path] | None = None,
        authority: Authority | None = None,
        domain: str = "",
    ) -> None:
        """`settings` has dotted keys and applies to all nodes. `data_dirs` names any data directories that are not in `folder`."""
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.group_count = group_count
        self._authority, self._domain = authority, domain
        self._tls = None if authority is None else authority.client_context()
        self.names = tuple(f"n{number + 1}" for number in range(size))
        ports = free_ports(3 * size)
        self.http_ports = dict(zip(self.names, ports[:size], strict=True))
        self.peer_ports = dict(zip(self.names, ports[size : 2 * size], strict=True))
        self.listen_ports = dict(zip(self.names, ports[2 * size :], strict=True)) if proxied else self.peer_ports
        self.file = folder / "cluster.yaml"
        self.replication_factor = min(3, size)
        self._settings = {"scheduler.canary_interval_s": 0, **(settings or {})}  # tests count rows, and compare them at rest
        self.write_file()
        self.nodes = {name: self._make_node(name, dict(self._settings), (data_dirs or {}).get(name)) for name in self.names}

    def add(self, name: str) -> NodeProcess:
        """Add a node to the configuration file and return it. It can start once `wheelsched cluster add` has made it a member."""
        self.http_ports[name], self.peer_ports[name] = free_ports(2)
        self.listen_ports[name] = self.peer_ports[name]
        self.names = (*self.names, name)
        self.write_file()
        node = self.nodes[name] = self._make_node(name, dict(self._settings), None)
        return node

    def leave_out(self, name: str) -> NodeProcess:
        """Drop a removed node from the configuration file and from `nodes`, and return it. Its exit then no longer fails `wait`."""
        self.names = tuple(other for other in self.names if other != name)
        self.write_file()
        return self.nodes.pop(name)

    def write_file(self, shared: Mapping[str, Mapping[str, object]] | None = None) -> None:
        """Write the configuration file that all nodes read when they start. `shared` adds or replaces whole sections."""
        document = self._document() | dict(shared or {})
        self.file.write_text(yaml.safe_dump(document, sort_keys=False), encoding="utf-8")

    def host(self, name: str) -> str:
        return f"{name}.{self._domain}" if self._domain else "127.0.0.1"

    def member(self, name: str) -> dict[str, str]:
        """Return a node's entry in `cluster.nodes`."""
        return {"id": name, "http": f"{self.host(name)}:{self.http_ports[name]}", "peer": f"{self.host(name)}:{self.peer_ports[name]}"}

    def _document(self) -> dict[str, Any]:
        nodes = [self.member(name) for name in self.names]
        return {
            "cluster": {
                "name": "processes",
                "group_count": self.group_count,
                "replication_factor": self.replication_factor,
                "nodes": nodes,
            },
            "node": {"data_dir": str(self.folder / "{id}")},
        }

    def _make_node(self, name: str, settings: dict[str, object], data_dir: Path | None) -> NodeProcess:
        settings["clock.offset_file"] = str(self.clock_file(name))
        settings["node.peer_listen"] = f"127.0.0.1:{self.listen_ports[name]}"
        if data_dir is not None:
            settings["node.data_dir"] = str(data_dir)
        if self._authority is not None:
            certificate = self._authority.issue(name, "DNS:wheelsched", f"DNS:{name}", f"DNS:{self.host(name)}", "IP:127.0.0.1")
            files = {"cert_file": certificate.cert_file, "key_file": certificate.key_file}
            settings |= {f"http.tls.{key}": file for key, file in files.items()}
            settings |= {f"cluster.tls.{key}": file for key, file in (files | {"ca_file": self._authority.ca_file}).items()}
        node = NodeProcess(
            data_dir or self.folder / name,
            settings=settings,
            command=("serve", "-c", str(self.file), "--node", name),
            slow_disk=self.disk_file(name),
        )
        # Keep the output outside the data directory, so that filling or wiping that directory does not affect it.
        node.log_path, node.out_path = self.folder / f"{name}.log", self.folder / f"{name}.out"
        node.url = f"{'https' if self._tls else 'http'}://{self.member(name)['http']}"
        return node

    def clock_file(self, name: str) -> Path:
        """Return the path of a file that holds an offset for the node's wall clock, in milliseconds."""
        return self.folder / f"{name}.clock"

    def disk_file(self, name: str) -> Path:
        """Return the path of a file that holds an extra delay for each of the node's fsyncs, in milliseconds."""
        return self.folder / f"{name}.disk"

    def start(self) -> None:
        """Start all nodes, and return when they are ready."""
        for node in self.nodes.values():
            node.spawn()
        for node in self.nodes.values():
            node.wait_ready(START_S_MAX)
        self.wait_ready()

    def wait_ready(self, names: Iterable[str] | None = None, timeout_s: float = READY_S_MAX) -> None:
        """Wait until `/readyz` succeeds on these nodes, or on all by default. Every group then has a leader."""
        for name in self.names if names is None else names:
            self.wait(f"{name} is ready", partial(self.ask, name, "/readyz"), timeout_s)

    def wait_applied(self) -> None:
        """Wait until each running node has applied every entry that any of them has applied by now.

        Call this before stopping a node to read its rows. A follower applies an acknowledged write only after the leader's next message,
        and a `lag` of 0 in `/v1/cluster` means only that the write is in its log.
        """
        names = [name for name, node in self.nodes.items() if node.is_alive]
        wanted: dict[str, int] = {}

        def is_applied() -> bool:
            statuses = [self.ask(name, "/status") for name in names]
            if None in statuses:
                return False
            applied = sorted((group, replica["applied"]) for status in statuses for group, replica in status["replicas"].items())
            if not wanted:
                wanted.update(applied)  # each group's highest index comes last
            return all(index >= wanted.get(group, 0) for group, index in applied)

        self.wait("all replicas have applied the acknowledged writes", is_applied)

    def wait(self, what: str, holds: Callable[[], Any], timeout_s: float = READY_S_MAX, *, pause_s: float = LOOK_S) -> None:
        """Wait until `holds()` is true. Raise `NodeFailed`, quoting `what`, on a timeout or as soon as a node exits unexpectedly."""
        give_up = time.monotonic() + timeout_s
        while not holds():
            for name, node in self.nodes.items():
                if node.has_ended:
                    raise NodeFailed(f"{name} ended with code {node.exit_code()}, waiting for: {what}\n{node.log_tail()}")
            if time.monotonic() > give_up:
                raise NodeFailed(f"not within {timeout_s:g} s: {what}\n{self.log_tails()}")
            time.sleep(pause_s)

    def ask(self, name: str, path: str, timeout_s: float = ASK_S_MAX) -> Any:
        """Return the JSON of a successful GET, or else None."""
        url = self.nodes[name].url.replace(self.host(name), "127.0.0.1")  # so that it works without a name server
        try:
            with urllib.request.urlopen(url + path, timeout=timeout_s, context=self._tls) as answer:
                return json.loads(answer.read())
        except (urllib.error.URLError, http.client.HTTPException, OSError, ValueError):
            return None

    def led_by(self, name: str) -> list[int]:
        """Return the groups that a node says it leads, or an empty list if it does not respond."""
        status = self.ask(name, "/status")
        return [] if status is None else list(status["led"])

    def leaders(self) -> dict[int, str]:
        """Return the name of each group's leader, according to the nodes themselves."""
        return {group: name for name in self.names for group in self.led_by(name)}

    def kill(self) -> None:
        """Send SIGKILL to every running node."""
        for node in self.nodes.values():
            node.kill()

    def log_tails(self) -> str:
        return "\n".join(f"{name}:\n{node.log_tail(8)}" for name, node in self.nodes.items())


def key_in_group(name: str, group: int, group_count: int, *, tenant: str = "default") -> str:
    """Return an idempotency key that starts with `name` and puts its job in `group`."""
    keys = (f"{name}-{number}" for number in count())
    return next(key for key in keys if group_of(keyed_job_id(tenant, key), group_count) == group)
