"""Routine incidents of the cluster itself, most of them two faults at once. Each leaves the same three nodes behind as it found.

The drill gets stuck, and so fails, if the cluster does not serve or repair itself while an incident lasts.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from tests.drill.actions import Scene, action, recover
from tests.drill.deployment import Deployment, Stuck
from tests.harness.process import NodeProcess
from wheelsched.client import Client
from wheelsched.core.errors import InvalidRequest, NotFound, Unauthenticated, WheelschedError

SPARE: Final = "n4"
SMALL_DISK_BYTES: Final = 512 * 2**20
REPLACE_AFTER_S: Final = 20
# The manual promises that a change is obeyed after this long.
PROMISE_S: Final = 10


@action("nodes")
def miss_a_change_of_members(scene: Scene) -> None:
    """Change the members while a node is down, and then need it for a majority."""
    deployment, nodes = scene.deployment, scene.deployment.cluster.nodes
    witness, *others = deployment.cluster.names
    absent, leaving = scene.rng.sample(others, 2)
    nodes[absent].kill()
    with _spare_node(deployment):
        _add(deployment, SPARE)
        _remove(deployment, leaving)
        with _frozen(nodes[witness]):
            nodes[absent].spawn()
            deployment.wait(
                "a node serves with a member that it had not met", lambda: deployment.cluster.ask(absent, "/readyz"), pause_s=0.5
            )
            scene.operator.remind()
        shutil.rmtree(nodes[leaving].data_dir)
        _add(deployment, leaving)
        deployment.wait_for_nodes()
    recover(scene)


@action("nodes")
def silence_a_name_server(scene: Scene) -> None:
    """Silence the first name server, and freeze a node until its connections break."""
    deployment = scene.deployment
    deployment.name_servers[0].is_silent = True
    try:
        name = scene.rng.choice(deployment.cluster.names)
        with _frozen(deployment.cluster.nodes[name]):
            scene.pause(7, 9)
        deployment.wait(
            "the nodes reconnect with one name server", lambda: all(node["up"] for node in _status(deployment)["nodes"]), pause_s=1
        )
        scene.operator.remind()
    finally:
        deployment.name_servers[0].is_silent = False
    recover(scene)


@action("nodes")
def replace_a_node_beside_a_full_disk(scene: Scene) -> None:
    """Replace a node that lost its data, while another's disk is nearly full."""
    deployment = scene.deployment
    lost = deployment.cluster.nodes[name := scene.rng.choice(deployment.restartable_nodes)]
    with ExitStack() as mounts, _spare_node(deployment) as spare:
        filler = mounts.enter_context(_small_disk(spare.data_dir.with_name("small-disk"))) / "filler"
        spare.settings |= {"node.data_dir": filler.with_name("data"), "store.write_buffer_mib": 4}
        _fill(filler)
        _add(deployment, SPARE)
        lost.kill()
        shutil.rmtree(lost.data_dir)
        scene.pause(1, 2)
        _add(deployment, name, replace=True)
        deployment.wait("the lost replicas are rebuilt", lambda: _status(deployment)["settled"], pause_s=0.5)
        if _member(deployment, SPARE)["holds"]:
            raise Stuck("replicas were moved to a full disk")
        filler.unlink()
        deployment.wait("a node with space gets replicas", lambda: _member(deployment, SPARE)["holds"], pause_s=0.5)
    recover(scene)


@action("nodes")
def crash_a_node_in_a_loop(scene: Scene) -> None:
    """Crash a node after each start, until its replicas have been replaced."""
    deployment = scene.deployment
    # Only the meta group's leader needs the short wait. On all nodes, it would interfere with the other actions.
    judge = deployment.cluster.nodes[name := scene.rng.choice(deployment.restartable_nodes)]
    judge.settings["cluster.replace_after_s"] = REPLACE_AFTER_S
    deployment.restart_node(name)
    with _spare_node(deployment) as spare:
        _add(deployment, SPARE)
        deployment.wait("a new node gets replicas", lambda: _member(deployment, SPARE)["holds"], pause_s=0.5)

        def is_replaced_after_a_crash() -> bool:
            spare.kill()
            with suppress(InvalidRequest):  # it has not caught up
                _request(deployment, "POST", "/groups/meta:transfer", {"to": name})
            scene.pause(3, 5)
            spare.spawn()
            deployment.wait("the crashing node connects", lambda: _member(deployment, SPARE)["up"], pause_s=0.5)
            scene.pause(2, 3)
            return not _member(deployment, SPARE)["holds"]

        deployment.wait("a node in a crash loop is replaced", is_replaced_after_a_crash)
    del judge.settings["cluster.replace_after_s"]
    deployment.restart_node(name)
    recover(scene)


@action("nodes")
def revoke_a_token_while_a_drained_node_is_away(scene: Scene) -> None:
    """Keep a drained node down until it has lost its place in the meta group, revoke a token, and start the node again."""
    deployment, nodes = scene.deployment, scene.deployment.cluster.nodes
    judge, absent = scene.rng.sample(deployment.restartable_nodes, 2)
    token = deployment.insist(lambda: deployment.admin.tokens.create("revoked", scopes=["read"], tenant="acme"))
    nodes[judge].settings["cluster.replace_after_s"] = REPLACE_AFTER_S
    deployment.restart_node(judge)

    def has_lost_its_place() -> bool:
        with suppress(InvalidRequest):  # it has not caught up
            _request(deployment, "POST", "/groups/meta:transfer", {"to": judge})
        return all(replica["node"] != absent for group in _status(deployment)["groups"] for replica in group["replicas"])

    def rejects_the_token(name: str) -> bool:
        try:
            with Client(nodes[name].url, token=token.token, ca_file=deployment.authority.ca_file, retries=0) as client:
                client.request("GET", "/v1/jobs?limit=1")
        except WheelschedError as error:
            return isinstance(error, Unauthenticated)
        raise Stuck(f"{name} accepted a revoked token")

    with _spare_node(deployment):
        _add(deployment, SPARE)
        _request(deployment, "POST", f"/nodes/{absent}:drain", {})
        nodes[absent].kill()
        deployment.wait("a dead node leaves all groups", has_lost_its_place, pause_s=1)
        with suppress(NotFound):  # an earlier try has succeeded
            deployment.insist(lambda: deployment.admin.tokens.revoke(token.token_id))
        deployment.pause(PROMISE_S)
        nodes[absent].spawn()
        deployment.wait("every node rejects a revoked token", lambda: all(map(rejects_the_token, nodes)), pause_s=0.2)
        _request(deployment, "POST", "/nodes", deployment.cluster.member(absent))
    del nodes[judge].settings["cluster.replace_after_s"]
    deployment.restart_node(judge)
    recover(scene)


@contextmanager
def _spare_node(deployment: Deployment) -> Iterator[NodeProcess]:
    """List a fourth node in the configuration file, for the block to add. Afterwards, remove it from the cluster."""
    cluster = deployment.cluster
    spare = cluster.add(SPARE)
    spare.release = cluster.nodes[cluster.names[0]].release
    cluster.write_file(deployment.node_settings)
    yield spare
    _remove(deployment, SPARE)
    cluster.leave_out(SPARE)
    cluster.write_file(deployment.node_settings)
    shutil.rmtree(spare.data_dir, ignore_errors=True)


def _add(deployment: Deployment, name: str, *, replace: bool = False) -> None:
    _request(deployment, "POST", "/nodes", {**deployment.cluster.member(name), "replace": replace})
    deployment.cluster.nodes[name].spawn()
    deployment.wait(f"{name} joins", lambda: (row := _member(deployment, name)).get("state") == "active" and row["up"], pause_s=0.5)


def _remove(deployment: Deployment, name: str) -> None:
    node = deployment.cluster.nodes[name]
    with suppress(NotFound):  # an earlier try has succeeded
        _request(deployment, "DELETE", f"/nodes/{name}")
    deployment.wait(f"{name} is removed", lambda: node.has_ended and not _member(deployment, name), pause_s=0.5)
    node.exit_code()


@contextmanager
def _frozen(node: NodeProcess) -> Iterator[None]:
    node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.signal(signal.SIGCONT)


@contextmanager
def _small_disk(folder: Path) -> Iterator[Path]:
    """Mount a small file system, which exists only in the drill's own mount namespace."""
    folder.mkdir(exist_ok=True)
    subprocess.run(["mount", "--no-mtab", "-t", "tmpfs", "-o", f"size={SMALL_DISK_BYTES}", "drill", folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--no-mtab", "--lazy", folder], check=True)


def _fill(filler: Path) -> None:
    """Leave 9% of the small disk free. A node rejects new jobs below 10%, and stops below 2.5%."""
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, SMALL_DISK_BYTES * 91 // 100)


def _request(deployment: Deployment, method: str, path: str, body: dict[str, Any] | None = None) -> bytes:
    content = None if body is None else json.dumps(body).encode()
    return deployment.insist(lambda: deployment.admin.request(method, f"/v1/cluster{path}", content))


def _status(deployment: Deployment) -> Any:
    return json.loads(_request(deployment, "GET", ""))


def _member(deployment: Deployment, name: str) -> dict[str, Any]:
    return next((node for node in _status(deployment)["nodes"] if node["id"] == name), {})
