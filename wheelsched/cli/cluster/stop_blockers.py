"""Decides whether a node may stop now, from the response to `GET /v1/cluster`.

The answer is needed before an upgrade, so it is worked out here and not by the nodes. The Helm chart links to this file, and runs its text
in an image of any release. It must therefore import nothing from wheelsched.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import combinations
from typing import Any, Final

# A follower of a busy group always lacks the entries that are on their way to it.
LAG_ENTRIES_MAX: Final = 100


def stop_blockers(cluster: dict[str, Any], stopping: Collection[str] = ()) -> list[str]:
    """Return why stopping a node could stop a group, or an empty list. The state of the nodes in `stopping` does not matter.

    If `stopping` is empty, the answer holds for any one node.
    """
    # A joining member has no vote, and may be waiting for an upgrade to create its pod.
    members = [node for node in cluster["nodes"] if node["state"] in ("active", "draining") and not node.get("standby")]
    blockers = []
    if down := [node["id"] for node in members if not node["up"] and node["id"] not in stopping]:
        blockers.append(f"these members are down: {', '.join(down)}")
    if hidden := [name for name in down if any(name in node.get("unreached", ()) for node in members)]:
        blockers.append(f"other nodes still reach {', '.join(hidden)}, so ask one of those with --url")
    if leaderless := [group["group"] for group in cluster["groups"] if not group["leader"]]:
        blockers.append(f"these groups have no leader: {', '.join(leaderless)}")
    behind = Counter(
        replica["node"]
        for group in cluster["groups"]
        for replica in group["replicas"]
        if group["leader"] not in (None, replica["node"]) and replica["role"] == "voter" and replica["up"] and not _is_caught_up(replica)
    )
    total = len(cluster["groups"])
    blockers += [f"{node} is catching up in {count} of {total} groups" for node, count in behind.items() if node not in stopping]
    return blockers + sorted(set(_majority_faults(cluster, stopping)))


def _majority_faults(cluster: dict[str, Any], stopping: Collection[str]) -> Iterator[str]:
    """Yield the faults that would leave a group without a majority of sound voters that all reach each other."""
    faults = {}  # by the node, or by the two ends of the link
    for node in cluster["nodes"]:
        if node.get("fault"):
            faults[frozenset([node["id"]])] = f"{node['id']} cannot be relied on, because {node['fault']}"
        for peer in node.get("unreached", ()):
            ends = frozenset([node["id"], peer])
            faults[ends] = f"the link between {' and '.join(sorted(ends))} is broken or too slow"
    for group in cluster["groups"]:
        voters = {replica["node"] for replica in group["replicas"] if replica["role"] == "voter"}
        for stopped in [stopping] if stopping else [[voter] for voter in voters]:
            remaining = voters.difference(stopped)
            # A group that has too few voters for any majority is interrupted by every restart, so waiting would not help.
            majorities = list(combinations(remaining, len(voters) // 2 + 1))
            if remaining != voters and majorities and all(any(nodes.issubset(each) for nodes in faults) for each in majorities):
                yield from (fault for nodes, fault in faults.items() if nodes <= remaining)


def _is_caught_up(replica: dict[str, Any]) -> bool:
    """Return whether a follower can acknowledge writes. One that is not replicating may need a snapshot, however little it lacks."""
    lag_max = LAG_ENTRIES_MAX if replica["state"] == "replicate" else 0
    return replica["lag"] is not None and replica["lag"] <= lag_max
