"""The scenario of `wheelsched demo --region`: three active and three standby nodes, of which all active ones are killed midway.

The demo then does what an operator would: it promotes the standby nodes by force, and repeats the creates that were acknowledged after
their group's `complete_until`. Clients and workers have all six addresses, and find the new side by themselves.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, Final

from wheelsched.cli.demo.cluster import NODES, ClusterDemo, node_addresses
from wheelsched.cli.demo.processes import START_S, DemoNode, first_line, wait_ready
from wheelsched.cli.demo.report import DemoResults, HandlerStart, JobOutcome, Outage
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.node_client import TIMEOUT_S, NodeConnection
from wheelsched.core.errors import NotFound, OutcomeUnknown, Unavailable
from wheelsched.core.ids import group_of, parse_job_id

_STANDBY: Final = ("s1", "s2", "s3")
_GROUP_COUNT: Final = 8  # six nodes share this machine
_RETRIES: Final = 10  # a request may have to try all six nodes
_POLL_S: Final = 0.1


class RegionDemo(ClusterDemo):
    """The demo scenario in which a whole region is lost."""

    def _start(self, stack: ExitStack) -> None:
        listed = node_addresses((*NODES, *_STANDBY))
        self._found(stack, listed[: len(NODES)], group_count=_GROUP_COUNT)
        self._wait_until("use the newest data format", lambda cluster: cluster["format"] >= 2)
        for entry in listed[len(NODES) :]:
            self._remote().post("/v1/cluster/nodes", {**entry, "standby": True})
        self._write_settings(listed, group_count=_GROUP_COUNT)
        processes = {name: self._spawn(stack, name) for name in _STANDBY}
        self._standby = {name: DemoNode(one, first_line(one, self.data / f"{name}.log")["url"]) for name, one in processes.items()}
        self._wait_until(
            "copy its groups", lambda cluster: cluster["settled"] and all(one["state"] == "active" for one in cluster["nodes"])
        )
        self._standby_url = ",".join(node.url for node in self._standby.values())
        self.output.say(f"3 standby nodes have copies of all groups: {self._standby_url}")
        self.url += f",{self._standby_url}"
        self._start_workers(stack)

    def _remote(self, timeout_s: float = TIMEOUT_S) -> NodeConnection:
        return NodeConnection(self.url, timeout_s=timeout_s, retries=_RETRIES)

    def _wait_until(self, what: str, holds: Callable[[Any], bool]) -> None:
        give_up_s = time.monotonic() + START_S
        while time.monotonic() < give_up_s:
            with suppress(Unavailable, OutcomeUnknown):
                if holds(self._remote().get("/v1/cluster")):
                    return
            time.sleep(_POLL_S)
        raise CommandFailed(f"the cluster did not {what} within {START_S:g} s; the logs are in {self.data}")

    def _outage(self, stack: ExitStack) -> Outage:
        self._wait_until("replicate the first jobs", lambda cluster: all(self._has_first_jobs(group) for group in cluster["groups"]))
        for node in self._nodes.values():
            node.process.send_signal(signal.SIGKILL)
        killed_s = time.time()
        for node in self._nodes.values():
            node.process.wait()
        self.url = self._standby_url
        self.output.say(f"kill -9 of {', '.join(NODES)}; now: wheelsched cluster promote --force")
        commanded_s = time.time()
        promotion = self._remote().client.promote(force=True)
        for name, node in self._standby.items():
            wait_ready(node, self.data / f"{name}.log")
        ready_s = time.time()
        self._complete_until_s = {group.group: group.complete_until.timestamp() for group in promotion.groups}
        self.output.say(f"era {promotion.era}: the standby nodes serve, {ready_s - commanded_s:.1f} s after the command")
        self._creates_lost = self._repeat_recent_creates(self._remote())
        return Outage(killed_s, commanded_s, ready_s, ", ".join(NODES), _GROUP_COUNT, era=promotion.era)

    def _create_planned(self) -> None:
        super()._create_planned()
        self._planned_s = time.time()

    def _has_first_jobs(self, group: dict[str, Any]) -> bool:
        """Return whether the jobs created at the start of the demo have been replicated to a group's standby replicas.

        `group` is the group's entry in the cluster status. Replication takes long only on a very busy machine.
        """
        return group["standby_lag_s"] is not None and group["standby_lag_s"] + 1 < time.time() - self._planned_s

    def _until_s(self, job_id: str) -> float:
        """Return the Unix time up to which the promoted standby nodes have every write of this job's group (`complete_until`)."""
        parsed = parse_job_id(job_id)
        assert parsed is not None
        return self._complete_until_s[str(group_of(parsed, _GROUP_COUNT))]

    def _repeat_recent_creates(self, remote: NodeConnection) -> int:
        """Create again the acknowledged jobs that were lost in the failover, with their original idempotency keys. Return their number.

        Only recent jobs are checked: those acknowledged after the time up to which the standby nodes are known to have every write.
        """
        with self.lock:
            recent = [known for key, known in self.acknowledged.items() if self.acknowledged_at_s[key] >= self._until_s(known[1])]
        lost = 0
        for job, job_id in recent:
            try:
                remote.get(f"/v1/jobs/{job_id}")
            except NotFound:
                lost += 1
                remote.post("/v1/jobs", job.body, headers={"Idempotency-Key": job.key})
        return lost

    def _account(self, outage: Outage, replayed: int, mistakes: int) -> DemoResults:
        """Collect the outcome of every job, including what the failover lost.

        A job runs again if its start had not reached the standby nodes when the active ones were killed. Such starts are counted in
        `starts_lost`, and not as duplicate runs.
        """
        results = super()._account(outage, replayed, mistakes)
        results.creates_lost = self._creates_lost
        for one in results.finished:
            lost = lost_starts(one, from_s=self._until_s(one.job_id), to_s=outage.ready_s)
            one.runs = [run for run in one.runs if run not in lost]
            results.starts_lost += len(lost)
        return results


def lost_starts(job: JobOutcome, *, from_s: float, to_s: float) -> list[HandlerStart]:
    """Return the starts of a job's handler in [from_s, to_s), in Unix time, of which the cluster lost its record in the failover.

    A start was lost if the same attempt number started again later, or if the cluster has no such attempt.
    """
    last = {run.attempt: run for run in sorted(job.runs, key=lambda run: run.at_s)}
    return [run for run in job.runs if from_s <= run.at_s < to_s and (run is not last[run.attempt] or run.attempt > len(job.attempts))]
