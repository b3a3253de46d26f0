"""The rules that set a cluster's data id, and move its continuous backup to a new timeline."""

from __future__ import annotations

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rules import rule
from wheelsched.model import keys
from wheelsched.model.backups import DATA_ID_KEY, TIMELINE_KEY, timeline_id
from wheelsched.model.commands import Reply, SetDataId, SwitchBackupTimeline
from wheelsched.model.events import FEED_ID_KEY


@rule(SetDataId)
def set_data_id(context: ApplyContext, command: SetDataId) -> Reply:
    if context.txn.get(keys.META, DATA_ID_KEY) is None:
        context.txn.put(keys.META, DATA_ID_KEY, command.identity)
    return Reply()


@rule(SwitchBackupTimeline)
def switch_timeline(context: ApplyContext, command: SwitchBackupTimeline) -> Reply:
    """Store the new timeline's id, unless the cluster has already left the old one."""
    feed_id = context.txn.get(keys.META, FEED_ID_KEY)
    if feed_id is not None and timeline_id(feed_id, context.txn.get(keys.META, TIMELINE_KEY)) == command.old:
        context.txn.put(keys.META, TIMELINE_KEY, feed_id + command.new)
    return Reply()
