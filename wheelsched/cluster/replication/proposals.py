"""Proposals (commands that wait for the log), the batches that collect their replies, and the packing of proposals into entries."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Protocol

import msgspec

from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.limits import ENTRY_BYTES_MAX
from wheelsched.core.tracebacks import without_frames
from wheelsched.model.command_traits import may_be_due
from wheelsched.model.commands import (
    AnyCommand,
    AppendLog,
    Claim,
    Complete,
    Create,
    Fire,
    PutBlobPiece,
    PutSchedule,
    Reply,
    SaveCheckpoint,
    StartManualRun,
    UpdateJob,
)

# With at least this many commands, it is cheaper to queue each group's share as one `BatchedProposal`.
RUN_COMMANDS_MIN = 4


class ProposalReplyCollector:
    """Collects the replies to commands that were proposed together, and delivers them through one future.

    The future is shared because one future for each command would cost more than the command itself. If any command is lost or has an
    unknown outcome, the future fails. With `each`, that command gets its error as its reply instead, and the others are unaffected.
    """

    __slots__ = ("each", "future", "missing", "replies")

    def __init__(self, count: int, loop: asyncio.AbstractEventLoop, *, each: bool = False) -> None:
        self.each = each
        self.replies: list[Reply | None] = [None] * count
        self.missing = count
        self.future: asyncio.Future[list[Reply]] = loop.create_future()
        if not count:
            self.future.set_result([])

    def settle(self, position: int, reply: Reply) -> None:
        self.replies[position] = reply
        self.missing -= 1
        if not self.missing and not self.future.done():
            self.future.set_result(self.replies)  # type: ignore[arg-type]  # none is missing

    def settle_many(self, positions: Sequence[int], replies: Sequence[Reply]) -> None:
        """Record the replies to the commands at these positions in the batch. The positions must be in ascending order."""
        own = self.replies
        if positions[-1] - positions[0] + 1 == len(replies):
            own[positions[0] : positions[-1] + 1] = replies
        else:
            for position, reply in zip(positions, replies, strict=True):
                own[position] = reply
        self.missing -= len(positions)
        if not self.missing and not self.future.done():
            self.future.set_result(own)  # type: ignore[arg-type]  # none is missing

    def lose(self, positions: Sequence[int], error: Exception) -> None:
        """Record that the commands at these positions were lost or have an unknown outcome."""
        if self.each:
            self.settle_many(positions, [error] * len(positions))  # type: ignore[list-item]  # `propose_each` knows
        else:
            self.fail(error)

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)
            self.future.exception()  # mark the error as read, since the caller may have disconnected


class Proposer(Protocol):
    """Anything that can propose commands to the log; see `MultiRaft.propose_many`."""

    def propose_many(
        self, commands: Sequence[tuple[int, AnyCommand]], *, urgent: bool = False, own: bool = False, each: bool = False
    ) -> ProposalReplyCollector: ...


async def propose_each(replicas: Proposer, commands: Sequence[tuple[int, AnyCommand]], *, urgent: bool) -> list[Reply | Exception]:
    """Propose the commands, and return each one's reply or error in order.

    An error means that the group is led elsewhere, the queue is full or the outcome is unknown. One group's failure does not affect the
    others, but the call waits for the slowest group.
    """
    try:
        whole = replicas.propose_many(commands, urgent=urgent, each=True)
    except Unavailable:
        pass  # usually one group is led elsewhere; nothing was proposed, so retry group by group
    else:
        return [*await whole.future]
    by_group: dict[int, list[int]] = {}
    for position, (group, _) in enumerate(commands):
        by_group.setdefault(group, []).append(position)
    outcomes: list[Reply | Exception] = [OutcomeUnknown("not answered")] * len(commands)
    waiting: list[tuple[list[int], ProposalReplyCollector]] = []
    for positions in by_group.values():
        try:
            batch = replicas.propose_many([commands[position] for position in positions], urgent=urgent)
        except Unavailable as error:  # rejected before it reached the log
            for position in positions:
                outcomes[position] = without_frames(error)
        else:
            waiting.append((positions, batch))
    results = await asyncio.gather(*(batch.future for _, batch in waiting), return_exceptions=True)
    for (positions, _), result in zip(waiting, results, strict=True):
        if isinstance(result, BaseException) and not isinstance(result, Exception):
            raise result
        for index, position in enumerate(positions):
            outcomes[position] = result if isinstance(result, Exception) else result[index]
    return outcomes


class PendingProposal(Protocol):
    """The interface of `Proposal` and `BatchedProposal`: proposed commands whose replies or errors must be delivered to their caller."""

    def answer(self, replies: Sequence[Reply], start: int, /) -> int:
        """Deliver these commands' replies, which begin at `start` among the entry's `replies`. Return the index after the last one used."""
        ...

    def lose(self, error: Exception, /) -> None:
        """Report that the commands were lost or have an unknown outcome."""
        ...


class Proposal(msgspec.Struct, gc=False):
    """One queued command, and the position of its reply in `batch`. `batch` is None if nobody waits for the reply."""

    command: AnyCommand
    batch: ProposalReplyCollector | None
    position: int

    def answer(self, replies: Sequence[Reply], start: int) -> int:
        """Deliver this command's reply, which is at `start` among the entry's `replies`. Return `start + 1`."""
        if self.batch is not None:
            self.batch.settle(self.position, replies[start])
        return start + 1

    def lose(self, error: Exception) -> None:
        if self.batch is not None:
            self.batch.lose((self.position,), error)


class BatchedProposal(msgspec.Struct, gc=False):
    """Several `Create` or `Complete` commands for one group that were proposed together. They are queued as one item, which is cheaper.

    `positions`: the position of each command's reply in `batch`.
    `due_from_ms`: the earliest entry timestamp at which one of the commands may make a job due.
    """

    commands: list[AnyCommand]
    positions: list[int]
    batch: ProposalReplyCollector
    size: int
    due_from_ms: int

    def answer(self, replies: Sequence[Reply], start: int) -> int:
        """Deliver these commands' replies, which begin at `start` among the entry's `replies`. Return the index after the last one used."""
        end = start + len(self.commands)
        self.batch.settle_many(self.positions, replies[start:end])
        return end

    def lose(self, error: Exception) -> None:
        self.batch.lose(self.positions, error)

    def split(self, count_max: int, bytes_max: int) -> BatchedProposal | None:
        """Remove and return the leading commands that fit both limits, or return None if not even the first one fits."""
        count = size = 0
        for command in self.commands[:count_max]:
            added = command_bytes(command)
            if size + added > bytes_max:
                break
            count += 1
            size += added
        if not count:
            return None
        front = BatchedProposal(self.commands[:count], self.positions[:count], self.batch, size, self.due_from_ms)
        self.commands, self.positions, self.size = self.commands[count:], self.positions[count:], self.size - size
        return front


def take_entry(
    inbox: deque[Proposal | BatchedProposal], stamp_ms: int, count_max: int
) -> tuple[list[Proposal | BatchedProposal], list[AnyCommand], int, bool]:
    """Remove from a group's queue (`inbox`) as many commands as fit into one log entry, but at most `count_max`.

    Return their proposals, the commands, their size in bytes, and whether any of them may make a job due by `stamp_ms`, the entry's
    timestamp.
    """
    proposals: list[Proposal | BatchedProposal] = []
    commands: list[AnyCommand] = []
    size = 0
    fire = False
    while inbox and len(commands) < count_max:
        first = inbox[0]
        if type(first) is BatchedProposal:
            run = _take_run(inbox, first, count_max - len(commands), ENTRY_BYTES_MAX - size, is_first=not commands)
            if run is None:
                break
            size += run.size
            proposals.append(run)
            commands += run.commands
            fire = fire or run.due_from_ms <= stamp_ms
            continue
        assert type(first) is Proposal
        command = first.command
        added = command_bytes(command)
        if commands and size + added > ENTRY_BYTES_MAX:
            break
        size += added
        inbox.popleft()
        proposals.append(first)
        if type(command) is Fire:
            command = bounded_by(command, stamp_ms)
        commands.append(command)
        fire = fire or may_be_due(command, stamp_ms)
    return proposals, commands, size, fire


def _take_run(
    inbox: deque[Proposal | BatchedProposal], first: BatchedProposal, count_max: int, bytes_max: int, *, is_first: bool
) -> BatchedProposal | None:
    """Remove and return as many commands of `first`, the head of the queue, as fit both limits. Return None if none fits.

    If the entry is still empty (`is_first`), one command is taken whatever its size.
    """
    if len(first.commands) <= count_max and first.size <= bytes_max:
        inbox.popleft()
        return first
    front = first.split(count_max, bytes_max)
    if front is None and is_first:
        front = first.split(1, first.size)
    if not first.commands:
        inbox.popleft()
    return front


def command_bytes(command: AnyCommand) -> int:
    """Estimate how many bytes a command adds to its entry: its payloads plus a constant for the other fields."""
    # Check the most frequent commands first.
    if isinstance(command, Create):
        return 160 + len(command.payload) + len(command.spec)
    if type(command) is Complete:
        return 64 + len(command.error) + len(command.result)
    if type(command) is Claim:
        return 96
    if isinstance(command, UpdateJob):
        return 128 + len(command.payload or b"")
    if isinstance(command, PutSchedule):
        return 128 + len(command.definition)
    if isinstance(command, StartManualRun):
        return 128 + len(command.payload or b"")
    if type(command) is SaveCheckpoint:
        return 96 + len(command.state)
    if type(command) is PutBlobPiece:
        return 96 + len(command.data)
    if type(command) is AppendLog:
        return 96 + sum(line.size_bytes for line in command.lines)
    return 96


def bounded_by(fire: Fire, stamp_ms: int) -> Fire:
    """Return the `Fire` command, limited if necessary so that it fires no job due after `stamp_ms`, the timestamp of its log entry.

    The watermark must never pass the entry's timestamp. Without the limit it could, if the clock has stepped back since `fire` was built.
    """
    return fire if fire.up_to_ms <= stamp_ms else Fire(stamp_ms, fire.held)
