"""Who leads: noticing that leaderships and leases begin and end, reads that confirm them, and handing over.

A lease is renewed by the same rounds of heartbeats that confirm reads: the leader asks the core to confirm it, notes when it
asked, and once a majority answered nobody else can be elected until an election timeout after that instant (thesis 6.4.1).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import structlog

from wheelsched.cluster.replication.proposal_queue import ProposalQueues
from wheelsched.cluster.replication.replica import ReadRound, Replica
from wheelsched.cluster.replication.settings import ReplicaSettings
from wheelsched.core.clock import Clock
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown
from wheelsched.raft import TimeoutNow, Verdict

# Ten rounds in a row: a moment of overload moves no leadership.
LATE_FOR_MS: Final = 1_000
# This many lapses of leader leases within the window are worth a warning. Groups that lapse within `LATE_FOR_MS` count as one lapse.
LAPSES_MAX: Final = 5
LAPSES_WINDOW_MS: Final = 60_000

log = structlog.get_logger()


class LeadershipTracker:
    """`touch(replica)`: its core may have work."""

    def __init__(
        self,
        clock: Clock,
        settings: ReplicaSettings,
        inboxes: ProposalQueues,
        touch: Callable[[Replica], None],
        on_lead: Callable[[int], None],
        on_follow: Callable[[int], None],
    ) -> None:
        self._clock = clock
        self._settings = settings
        self._inboxes = inboxes
        self._touch = touch
        self._on_lead = on_lead
        self._on_follow = on_follow
        self._late_from_ms: int | None = None  # when the first was asked of the rounds that have all been confirmed too late
        self._late_at_ms = 0  # when the last of them was confirmed
        self._is_long_late = False
        self._lapses_at_ms: list[int] = []

    @property
    def is_answered_late(self) -> bool:
        """Whether this node is heard, so that nobody else is elected, and answered so late that it holds no lease: it leads in vain."""
        return self._is_long_late and self._clock.mono_ms() - self._late_at_ms < LATE_FOR_MS

    def leads(self, replica: Replica) -> bool:
        """Whether this node may act for the group at this instant, and whoever acts for it here knows."""
        return replica.leading and self.may_lead(replica)

    def may_lead(self, replica: Replica) -> bool:
        leadership = replica.raft.leadership
        if leadership is None or leadership.lease_void:
            return False
        if replica.state.applied_index < max(leadership.first_own_index, replica.acts_from_index):
            return False
        return replica.is_alone() or self._clock.mono_ms() < replica.lease_until_ms

    def review(self, replica: Replica) -> None:
        """Notice that a leadership or a lease began or ended, and let go of what ended with it."""
        raft = replica.raft
        if raft.leader:
            replica.timeouts.last_leader = raft.leader
        if replica.transferring and not (raft.leadership is not None and raft.leadership.transferee):
            self._end_transfer(replica)
        led_term = raft.term if raft.leadership is not None else 0
        if led_term != replica.led_term:
            had, replica.led_term = replica.led_term, led_term
            if had:
                self._leave(replica)
            replica.lease_until_ms = replica.acts_from_index = 0
            if led_term:
                # The first heartbeats carry the first round: what was committed before is applied about when it is confirmed.
                self.ask(replica, ReadRound(led_term, self._clock.mono_ms()))
                self._touch(replica)
        if self.may_lead(replica) != replica.leading:
            self._set_leading(replica, not replica.leading)

    def _set_leading(self, replica: Replica, leading: bool) -> None:
        replica.leading = leading
        if not replica.is_alone():  # else there is nothing to ask about later
            log.info("leads" if leading else "follows", group=replica.group, term=replica.raft.term, leader=replica.leader)
        if not leading and replica.raft.leadership is not None:
            # The memory that is dropped knew what it had proposed: the end of an attempt above all. If that were still to be applied when
            # memory is made anew, the worker would be told that its lease goes on, and another one would have the job a moment later.
            self._inboxes.fail_by_lease(replica)
            replica.acts_from_index = replica.raft.log.last_index
            if not replica.transferring:
                self._note_lapse()
        (self._on_lead if leading else self._on_follow)(replica.group)

    def _note_lapse(self) -> None:
        """Warn about frequent lapses. The groups stay here: every hand-over would give all running jobs a full lease again."""
        now_ms = self._clock.mono_ms()
        if self._lapses_at_ms and now_ms - self._lapses_at_ms[-1] < LATE_FOR_MS:
            return
        self._lapses_at_ms = [at_ms for at_ms in self._lapses_at_ms if now_ms - at_ms < LAPSES_WINDOW_MS] + [now_ms]
        if len(self._lapses_at_ms) >= LAPSES_MAX:
            self._lapses_at_ms = [now_ms]
            log.warning("peers_slow", remedy="this node keeps losing its leader leases; check its CPU limit, load and network")

    def _leave(self, replica: Replica) -> None:
        if replica.leading:
            self._set_leading(replica, False)
        self._inboxes.fail(replica)
        replica.fail_reads(replica.not_leader())
        replica.fail_change()

    def renew(self, replica: Replica, now_ms: int) -> None:
        """Ask for the round that renews the lease: the heartbeat that carries it is the one that is due now."""
        if replica.raft.leadership is not None:
            self.ask(replica, ReadRound(replica.raft.term, now_ms))

    def count_lost(self, replica: Replica) -> None:
        """A tick for a former leader that waits for what became of its entries: not for ever, for it may be cut off."""
        if not replica.in_log or replica.led_term:
            replica.lost_ticks = 0
            return
        replica.lost_ticks += 1
        if replica.lost_ticks >= 2 * self._settings.raft.election_tick:
            detail = f"the leader of group {replica.group} changed during the write; retry with the same idempotency key"
            self._inboxes.fail_in_log(replica.take_all_waiting(), OutcomeUnknown(detail))

    # Reads.

    def ask(self, replica: Replica, read: ReadRound) -> None:
        replica.rounds[read] = None
        replica.raft.read_index(read)

    def ask_reads(self, replica: Replica) -> None:
        """All reads that came since the last turn share one round."""
        if replica.reads and replica.raft.leadership is not None:
            waiting, replica.reads = replica.reads, []
            self.ask(replica, ReadRound(replica.raft.term, self._clock.mono_ms(), waiting))

    def on_read(self, replica: Replica, read: ReadRound, index: int) -> None:
        """A majority confirmed the leader after the round began; its reads may be answered once `index` is applied."""
        replica.rounds.pop(read, None)
        if read.term == replica.raft.term and replica.raft.leadership is not None:
            replica.lease_until_ms = max(replica.lease_until_ms, read.at_ms + self._settings.lease_ms)
            self._note_round(read.at_ms)
        if read.waiting:
            replica.awaiting_apply.append((index, read.waiting))
            replica.settle_reads()
        self.review(replica)

    def _note_round(self, asked_at_ms: int) -> None:
        """A round is too late where its lease ends before the next one can be confirmed. Counted by when they were asked: after a stall
        of the loop some are very late, and the next ones are not."""
        settings, now_ms = self._settings, self._clock.mono_ms()
        if now_ms - asked_at_ms <= settings.lease_ms - settings.raft.heartbeat_tick * settings.tick_ms:
            self._late_from_ms, self._is_long_late = None, False
            return
        if self._late_from_ms is None or now_ms - self._late_at_ms >= LATE_FOR_MS:
            self._late_from_ms = asked_at_ms
        self._late_at_ms, self._is_long_late = now_ms, asked_at_ms - self._late_from_ms >= LATE_FOR_MS

    # Handing over.

    def transfer(self, replica: Replica, to: int) -> None:
        answer = replica.raft.transfer(to)
        if answer is Verdict.NOT_LEADER:
            raise replica.not_leader()
        if answer is Verdict.REFUSED:
            raise InvalidRequest(f"node {to} cannot take over group {replica.group}: it is not a voter, or is already taking over")
        replica.transferring = to
        self.review(replica)  # a level successor was told to stand at once, and with that the lease is gone
        self._touch(replica)

    def _end_transfer(self, replica: Replica) -> None:
        """A transfer ended. Where this node stayed leader after telling the other to stand, its lease is void for as long as the term
        lasts: it has itself elected anew, which takes a round, and its voters' promise to it does not stand in the way."""
        replica.transferring = 0
        raft = replica.raft
        if raft.leadership is not None and raft.leadership.lease_void:
            log.warning("transfer_failed", group=replica.group, term=raft.term)
            raft.step_down()
            raft.step(TimeoutNow(replica.group, raft.node_id, raft.node_id, raft.term))
            self._touch(replica)

    def successor(self, replica: Replica) -> int:
        """The most level of the other voters that answer, 0 for none."""
        leadership = replica.raft.leadership
        if leadership is None:
            return 0
        voters = replica.raft.configuration.voters
        heard = [
            (-peer.match, node)
            for node, peer in leadership.peers.items()
            if node in voters and node != replica.raft.node_id and peer.recent_active
        ]
        return min(heard)[1] if heard else 0
