"""The settings of a Raft core, and the interface of its random source."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol


class ElectionTimeoutRng(Protocol):
    """The random source for election timeouts, such as `random.Random`.

    A custom source can give each voter its own range of timeouts (Raft thesis 9.5).
    """

    def randrange(self, stop: int, /) -> int:
        """Return a number in [0, stop)."""
        ...


class ReadMode(StrEnum):
    """How `read_index` confirms the leadership: with a quorum round (`SAFE`) or by trusting the leader lease (thesis 6.4)."""

    SAFE = "safe"
    LEASE = "lease"


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The timeouts, limits and options of one Raft replica. The defaults are the production values.

    Sizes count payload bytes. A `max_` limit of 0 means no limit, except that `max_inflight` must be at least 1.

    `announce_commits`: send followers an empty append after each commit. Otherwise they learn of it from the next append or heartbeat.
    `max_inflight`, `max_inflight_bytes`: the most unacknowledged appends per peer, and their total size.
    `max_msg_bytes`: the most bytes in one append.
    `max_uncommitted`: proposals are dropped while this many bytes are uncommitted.
    `max_apply_batch`: the most committed entries in one `Ready`.
    `cache_bytes`: how much of the applied log stays in memory. It applies only if `Raft` has a `reader` to reload entries from disk.
    """

    group: int = 0
    election_tick: int = 10
    heartbeat_tick: int = 2
    pre_vote: bool = True
    check_quorum: bool = True
    restart_grace: bool = True
    read_mode: ReadMode = ReadMode.SAFE
    announce_commits: bool = True
    max_inflight: int = 64
    max_inflight_bytes: int = 4 * 1024 * 1024
    max_msg_bytes: int = 1024 * 1024
    max_uncommitted: int = 16 * 1024 * 1024
    max_apply_batch: int = 0
    cache_bytes: int = 4 * 1024 * 1024

    def __post_init__(self) -> None:
        if not 1 <= self.heartbeat_tick < self.election_tick:
            raise ValueError(f"heartbeat_tick {self.heartbeat_tick} must be from 1 to below election_tick {self.election_tick}")
        if self.max_inflight < 1:
            raise ValueError(f"max_inflight {self.max_inflight} is below 1; nothing could be sent")
        if self.read_mode is ReadMode.LEASE and not self.check_quorum:
            raise ValueError("read_mode 'lease' requires check_quorum, or a deposed leader would keep serving reads")
