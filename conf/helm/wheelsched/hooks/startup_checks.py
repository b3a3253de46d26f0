"""Would a pod start with the new values, and pass its probes? Each check yields the reasons why not, with their remedies."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from tempfile import NamedTemporaryFile
from typing import Any, Final

from wheelsched.runtime.config import KEYS, is_loopback

from .configuration import CannotTell, Configuration

INVALID_SETTINGS_EXIT_CODE: Final = 2
SETTINGS_OF_EACH_POD: Final = ("node.id", "node.zone", "node.machine")


def check_settings(new: Configuration) -> Iterator[str]:
    """Run the new image's `wheelsched config check`. Its errors about files that only the nodes have become a warning."""
    values = {setting: new[setting] for setting in KEYS if setting not in SETTINGS_OF_EACH_POD}
    paths = {setting: value for setting, value in values.items() if value and setting.endswith(("_file", "_dir"))}
    unseen = [f"{setting} {path}" for setting, path in paths.items() if not new.can_see(path)]
    variables_of_each_pod = tuple(KEYS[setting].environment for setting in SETTINGS_OF_EACH_POD if setting in KEYS)
    environment = {name: value for name, value in (os.environ | new.environment).items() if not name.startswith(variables_of_each_pod)}
    with NamedTemporaryFile("w", encoding="utf-8") as file:
        print(new.settings, file=file, flush=True)
        command = [sys.executable, "-m", "wheelsched.cli", "config", "check", file.name]
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
    if not done.returncode:
        return
    if done.returncode != INVALID_SETTINGS_EXIT_CODE:
        raise CannotTell(f"`wheelsched config check` exited with {done.returncode}")
    for error in re.findall(rf"(?:{re.escape(file.name)}\S*|environment\b.*?): (.*)", done.stderr):
        if not any(name in error for name in unseen):
            yield f"no node would start, so correct this value: {error}"
    if unread := [name for name in unseen if name in done.stderr]:
        raise CannotTell(f"only the nodes can read {', '.join(unread)}")


def check_listeners(new: Configuration, running: Configuration | None, probe: dict[str, Any]) -> Iterator[str]:
    """Check that the kubelet and the peers can connect. What the running nodes have passes, because a sidecar may make it work."""
    problems = {}
    if probe:
        if new["http.port"] != str(probe["port"]):
            problems["http.port"] = f"the probes use port {probe['port']}"
        if is_loopback(new["http.host"]):
            problems["http.host"] = "the probes cannot reach a loopback address"
        if bool(new["http.tls.cert_file"]) != (probe["scheme"] == "HTTPS"):
            problems["http.tls.cert_file"] = f"the probes use {probe['scheme']}, which only tlsSecret changes"
        if new["http.tls.client_ca_file"]:
            problems["http.tls.client_ca_file"] = "the probes have no client certificate"
    if new.first_peer_address and new["node.peer_listen"]:
        host, _, port = new["node.peer_listen"].rpartition(":")
        if is_loopback(host) or not new.first_peer_address.endswith(f":{port}"):
            problems["node.peer_listen"] = f"the other nodes connect to {new.first_peer_address}"
    for setting, problem in problems.items():
        if running is None or running[setting] != new[setting]:
            yield f"no pod would become ready with this {setting}, because {problem}; remove that setting"


def check_stored_data(new: Configuration, running: Configuration | None, cluster: dict[str, Any]) -> Iterator[str]:
    """Check what a node compares with its data directory at startup."""

    if new.data_location == "memory" or (running and running.data_location != new.data_location):
        raise CannotTell(f"the nodes will leave their present data, and use whatever is in {new.data_location}")
    if new["cluster.name"] != cluster["name"]:
        yield f"the data belongs to the cluster {cluster['name']}, not {new['cluster.name']}; set cluster.name to {cluster['name']}"
    group_count = len(cluster["groups"]) - 1  # without the meta group
    if int(new["cluster.group_count"]) != group_count:
        yield f"the data has {group_count} groups, which only a restore can change; set cluster.group_count to {group_count}"
    if cluster["id"] and not new.first_peer_address and int(new["cluster.processes"] or 1) == 1:
        yield "a single node cannot open a cluster's data; keep replicas and cluster.processes, or restore a backup into a new release"


def check_format(new: Configuration, cluster: dict[str, Any]) -> Iterator[str]:
    """Check that the new nodes can serve the data's format, and can run beside the present ones."""
    from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_SERVED

    stored_format = cluster.get("format", 1)  # release 0.1 does not report it
    needed = max(stored_format, OLDEST_SERVED)
    if 0 < int(new["cluster.format_max"] or 0) < needed:
        yield f"the nodes need format {needed} to serve this data; remove cluster.format_max, or raise it to {needed}"
    if stored_format > NEWEST_FORMAT:
        yield f"the data has format {stored_format}, which this image cannot read; use a newer image, or restore an earlier backup"
    if stored_format < OLDEST_SERVED and new.replicas > 1 and cluster["id"]:
        yield (
            f"the cluster uses format {stored_format}, but a rollout to this image needs format {OLDEST_SERVED}; first upgrade to release "
            "0.10.0 without cluster.format_max, or stop all nodes together: upgrade with --no-hooks, and then delete all pods at once"
        )
