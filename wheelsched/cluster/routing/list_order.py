"""Keeps the commands of one request in order when some of them fail.

A caller sends an item again after a temporary failure. If later items of its job key had taken effect meanwhile, it would run after them,
or replace them. So wherever a list of commands is split or resent, those later items are held back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Final

from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.held_back import HELD_BACK
from wheelsched.core.ids import partition_of
from wheelsched.model.commands import ChangeSelected, Command, CreateWithKey, RedriveInOrder, Reply


def order_key(command: Command) -> Hashable | None:
    """Return a value that is equal for commands that must take effect in the order given, or None if this one need not."""
    if isinstance(command, CreateWithKey) and command.job_key:
        return command.queue, command.job_key
    if isinstance(command, RedriveInOrder | ChangeSelected):
        return partition_of(command.job_id)  # the command does not name its job's key, but a key has one partition
    return None


TEMPORARY_CODES: Final = frozenset({Unavailable.code, OutcomeUnknown.code})


class ListProposer:
    """Proposes the consecutive parts of one list through `propose_many`, without the commands that would pass a failed one."""

    def __init__(
        self, propose_many: Callable[[Sequence[Command]], Awaitable[list[Reply]]], key_of: Callable[[Command], Hashable | None] = order_key
    ) -> None:
        self._key_of = key_of
        self._propose_many = propose_many
        self._failed_keys: set[Hashable] = set()

    @property
    def is_holding_back(self) -> bool:
        return bool(self._failed_keys)

    async def propose(self, part: Sequence[Command]) -> list[Reply]:
        """Propose the next part, and return a reply for each of its commands. One that is held back is rejected as unavailable."""
        try:
            replies = await (self._propose_others(part) if self._failed_keys else self._propose_many(part))
        except (Unavailable, OutcomeUnknown):
            self._note_failed(part)
            raise
        self._note_failed([command for command, reply in zip(part, replies, strict=True) if reply.refusal in TEMPORARY_CODES])
        return replies

    async def _propose_others(self, part: Sequence[Command]) -> list[Reply]:
        free = {index: command for index, command in enumerate(part) if self._key_of(command) not in self._failed_keys}
        replies = iter(await self._propose_many([*free.values()]) if free else ())
        return [next(replies) if index in free else Reply(Unavailable.code, HELD_BACK) for index in range(len(part))]

    def _note_failed(self, commands: Sequence[Command]) -> None:
        self._failed_keys |= set(map(self._key_of, commands)) - {None}
