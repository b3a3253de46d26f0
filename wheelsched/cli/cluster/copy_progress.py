"""Describes how far the copying of groups has come, from responses of `GET /v1/cluster`."""

from __future__ import annotations

from typing import Any

from wheelsched.core.progress import describe_remaining, remaining_s

Document = dict[str, Any]


def describe_copy(replica: Document) -> str:
    """Return a text such as "42%, about 3 min left" for a replica that is receiving a large group, and "" for any other."""
    if (percent := replica.get("copy_percent")) is None:
        return ""
    left_s = replica["copy_remaining_s"]
    return f"{percent}%" + ("" if left_s is None else f", {describe_remaining(left_s)}")


class MoveEstimate:
    """Estimates when all groups will have been copied to or from one node, assuming that they are equally large."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._first: tuple[float, float] | None = None  # the time of the first copy seen, and the groups left then

    def describe(self, found: Document, now_s: float) -> str:
        """Return a text such as "copying 3 (42%), 7 (5%); about 35 min left in all", or "" if no large group is being copied."""
        copies = [
            (group["group"], replica["copy_percent"])
            for group in found["groups"]
            for replica in group["replicas"]
            if replica.get("copy_percent") is not None
        ]
        if not copies:
            return ""
        left = max(self._groups_left(found), len(copies)) - sum(percent for _, percent in copies) / 100
        first_s, first_left = self._first = self._first or (now_s, left)
        left_s = remaining_s(first_left - left, first_left, now_s - first_s)
        text = "copying " + ", ".join(f"{group} ({percent}%)" for group, percent in copies)
        return text if left_s is None else f"{text}; {describe_remaining(left_s)} in all"

    def _groups_left(self, found: Document) -> float:
        """Return how many groups still list a node that is leaving, or how many a new node lacks for its share."""
        rows = [row for row in found["nodes"] if row["id"].partition("/")[0] == self._node]
        replicas = [replica for group in found["groups"] if group["group"] != "meta" for replica in group["replicas"]]
        if leaving := {row["id"] for row in rows if row["leaves"] or row["lost"]}:
            return sum(replica["node"] in leaving for replica in replicas)
        is_standby = any(row.get("standby") for row in rows)
        peers = sum(bool(row.get("standby")) == is_standby and not (row["leaves"] or row["lost"]) for row in found["nodes"])
        share: float = (len(found["groups"]) - 1) * min(found["replication_factor"] / max(peers, 1), 1)
        return share - sum(replica["node"] == self._node and replica["state"] == "replicate" for replica in replicas)
