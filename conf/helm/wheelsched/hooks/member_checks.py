"""Would every group keep its majority during the rollout? Each check reads the response to `GET /v1/cluster`."""

import re
from collections.abc import Iterator
from typing import Any

from .configuration import Configuration
from .stop_blockers import stop_blockers


def check_members_stay(new: Configuration, cluster: dict[str, Any]) -> Iterator[str]:
    places = {node["id"]: _place(new, node) for node in _members(cluster)}
    remedy = "first run `wheelsched cluster remove NAME --watch` for each"
    if dropped := [name for name, (pod, _) in places.items() if pod >= new.replicas]:
        needed = max(pod for pod, _ in places.values()) + 1
        yield f"replicas is {new.replicas}, which would delete the members {', '.join(dropped)}; set it to {needed}, or {remedy}"
    process_count = int(new["cluster.processes"] or 1)
    if dropped := [name for name, (_, process) in places.items() if process > process_count]:
        yield f"cluster.processes is {process_count}, which would stop the members {', '.join(dropped)}; keep it as it was, or {remedy}"


def rollout_blockers(new: Configuration, cluster: dict[str, Any]) -> list[str]:
    """Return why a rollout could stop a group that works now."""
    if new.replicas == 1:
        return []
    members = _members(cluster)
    unreached = {name for node in members for name in node.get("unreached", ())}  # these run, although the responder sees them as down
    down = [_place(new, node)[0] for node in members if not node["up"]]
    up = [_place(new, node)[0] for node in members if node["up"] or node["id"] in unreached]
    # A rollout starts with the last pod, and stops no pod until all later ones are ready. So it can repair those.
    if down and all(pod < min(down) for pod in up):
        return []
    return stop_blockers(cluster)


def _members(cluster: dict[str, Any]) -> list[dict[str, Any]]:
    return [node for node in cluster["nodes"] if node["state"] in ("active", "draining") and not node.get("standby")]


def _place(nodes: Configuration, node: dict[str, Any]) -> tuple[int, int]:
    """Return the numbers of a member's pod and process. The pod is -1 if the member runs elsewhere or has been replaced."""
    found = re.fullmatch(rf"{re.escape(nodes.name)}-(\d+)(?:-p(\d+))?", node["id"])
    return (int(found[1]), int(found[2] or 1)) if found else (-1, 1)
