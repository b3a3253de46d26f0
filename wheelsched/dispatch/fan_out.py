"""One command may start or cancel 200 tasks, each with a copy of its flow's payload. An entry is applied and written in one piece, on every
replica, so a full one of such commands would stop them all for seconds and take gigabytes: it is cut short instead."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from wheelsched.core.limits import ENTRY_COMMANDS_MAX, FLOW_TASKS_MAX
from wheelsched.dispatch.flows import RunningFlows
from wheelsched.engine import Book
from wheelsched.model import keys
from wheelsched.model.commands import (
    AnyCommand,
    Backfill,
    Cancel,
    Clear,
    Complete,
    CreateFlow,
    Expire,
    Occur,
    Redrive,
    Release,
    RunNow,
    StartRun,
    Update,
)
from wheelsched.model.flows import task_queues
from wheelsched.model.rows import decode_definition, decode_state
from wheelsched.replica.proposals import Proposal, ProposalRun
from wheelsched.store import Store

_ENDS: Final = (Complete, Expire, Release)
_OF_ONE_JOB: Final = (*_ENDS, Cancel, Clear, Redrive, RunNow, Update)
_OF_A_SCHEDULE: Final = (StartRun, Backfill, Occur)
_WEIGHED: Final = frozenset({*_OF_ONE_JOB, *_OF_A_SCHEDULE, CreateFlow})
# What comes by the thousand is not looked at in a group where no flow runs. An occurrence leaves the start of a wide one to its timer.
_WEIGHED_WITHOUT_FLOWS: Final = _WEIGHED - {*_ENDS, Occur}


class FanOut:
    def __init__(self, store: Store, book: Book, flows: RunningFlows) -> None:
        self._store = store
        self._book = book
        self._flows = flows

    def commands_max(self, group: int, inbox: Iterable[Proposal | ProposalRun]) -> int:
        """How many commands the group's next entry may take: one, or as many as bring one full flow's worth of tasks."""
        has_flows = self._flows.any_in(group)
        weighed = _WEIGHED if has_flows else _WEIGHED_WITHOUT_FLOWS
        count = task_count = 0
        counted: set[bytes] = set()
        for item in inbox:
            if count >= ENTRY_COMMANDS_MAX:
                break
            if isinstance(item, ProposalRun) and not has_flows:
                count += len(item.commands)  # plain creates and ends
                continue
            for command in item.commands[:ENTRY_COMMANDS_MAX] if isinstance(item, ProposalRun) else (item.command,):
                count += 1
                if type(command) in weighed:
                    task_count += self._task_count(group, command, counted)
                    if task_count > FLOW_TASKS_MAX:
                        return min(max(count - 1, 1), ENTRY_COMMANDS_MAX)
        return ENTRY_COMMANDS_MAX

    def _task_count(self, group: int, command: AnyCommand, counted: set[bytes]) -> int:
        """However many tasks of a flow end, each of the others starts once: `counted` has those flows."""
        if isinstance(command, CreateFlow):
            return command.width
        if isinstance(command, _OF_A_SCHEDULE):
            row = self._store.get(keys.SCHEDULES, keys.definition_key(group, command.tenant, command.name))
            size = 0 if row is None else len(task_queues(decode_definition(row).spec))
            return size * len(command.instants) if isinstance(command, Backfill) else size
        assert isinstance(command, _OF_ONE_JOB)
        if (page := self._book.pages.get(command.job_id)) is not None:
            run = page.state.run
        else:
            row = self._store.get(keys.STATE, keys.state_key(group, command.job_id))
            run = None if row is None else decode_state(row).run
        if run is None or run.flow_run in counted:
            return 0
        if run.flow_run:
            counted.add(run.flow_run)
        return run.flow_size
