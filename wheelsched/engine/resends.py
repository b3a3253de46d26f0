"""Recognises an operator's command that is resent because its response was lost. This applies from format 3 on.

Applying such a command again is harmless only if nothing happened in between: a resent pause would undo another operator's resume. A
command that changed something wrote an audit row under a key that identifies its request, so that row shows that the work is done.
"""

from __future__ import annotations

from typing import Any, Final

from wheelsched.engine.context import ApplyContext
from wheelsched.model import audit, keys
from wheelsched.model import commands as c

# The commands that are the only command of their request to write an audit row.
RECOGNISED: Final = frozenset(
    {
        *(c.PutQueue, c.PauseQueue, c.DropQueue, c.PauseSchedule, c.DropSchedule, c.PutSink, c.DropSink, c.PutTenant, c.DropTenant),
        *(c.Redrive, c.RedriveInOrder, c.RedriveRegardless, c.ClearTasks, c.DiscardJob),
    }
)


def reply_if_applied(context: ApplyContext, command: Any) -> c.Reply | None:
    """Return the reply to a `RECOGNISED` command that has already taken effect, or None if it has not."""
    author = command.author
    if context.group_state.format < 3 or not author.action or not author.number:
        return None
    row = context.txn.get(keys.META, audit.audit_prefix(context.group) + audit.place(author.at_ms, author.number))
    if row is None or audit.decode(row).author != author:
        return None
    if isinstance(command, c.Redrive | c.ClearTasks):
        state = context.find(command.job_id, command.tenant)
        return None if state is None else c.Reply(state=state, replayed=True)
    return c.Reply(replayed=True)
