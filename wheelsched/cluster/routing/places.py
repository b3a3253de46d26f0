"""Chooses the place (see `core/placed_keys.py`) that this node suggests to clients for their next jobs."""

from __future__ import annotations

from collections.abc import Sequence

from wheelsched.cluster.replication import MultiRaft
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.core.limits import ENTRY_COMMANDS_MAX
from wheelsched.core.placed_keys import PLACE_HEADER, format_place
from wheelsched.model.keys import META_GROUP


class NewJobPartitionPicker:
    """Chooses the partition that this node suggests to clients for new jobs, so that jobs created together land in one group.

    The suggestion moves on to another group after `JOBS_PER_PLACE` jobs. It normally rotates through the groups that this node leads, so
    that creates need no forwarding. `led` lists those groups, and the caller keeps it up to date.

    If the cluster has more machines than a group has replicas, the suggestion rotates through all groups instead. Otherwise a client that
    stays with one node would fill the disks of only some machines.
    """

    JOBS_PER_PLACE = ENTRY_COMMANDS_MAX

    def __init__(self, replicas: MultiRaft, led: Sequence[int], group_count: int, clock: Clock, rng: Rng, *, processes: int = 1) -> None:
        self._processes = processes  # per machine
        self._replicas = replicas
        self._led = led
        self._group_count = group_count
        self._clock = clock
        self._rng = rng
        self._turn = replicas.node_id  # nodes that all began with the same group would fill the same few groups in step
        self._left = 0
        self._led_count = -1
        self._header = b""

    def header_after(self, job_count: int) -> bytes:
        """Count `job_count` new jobs, and return the `Wheelsched-Place` header line for the response to the request that created them.

        The header suggests a partition for the client's next jobs.
        """
        self._left -= job_count
        if self._left < job_count or len(self._led) != self._led_count:
            self._left, self._led_count = self.JOBS_PER_PLACE, len(self._led)
            self._header = f"{PLACE_HEADER}: {format_place(self._clock.wall_ms(), self._next_partition())}\r\n".encode()
        return self._header

    def _next_partition(self) -> int:
        groups = self._led if self._led and self._is_on_every_machine(self._led[0]) else range(self._group_count)
        self._turn += 1
        width = PARTITION_COUNT // self._group_count
        return groups[self._turn % len(groups)] * width + self._rng.getrandbits(10) % width

    def _is_on_every_machine(self, group: int) -> bool:
        """Return whether the group has at least as many replicas as the cluster has machines.

        The machines are counted through the members of the meta group, which has a replica on every node.
        """
        configuration = self._replicas.configuration
        return len(configuration(group).members()) * self._processes >= len(configuration(META_GROUP).members())
