"""The event feed: delivers every transition of every job at least once, in order per job.

A slow reader or sink cannot hold up the scheduler. Events are kept for `feed.keep_s` whether or not they were read, and a reader that
falls further behind is told that it missed some.

`engine/events.py` writes the rows. Read `reader.py` first: it collects events from the leaders of all groups, and `cloudevents.py`
renders them. `watcher.py` wakes the readers that wait.
`sinks.py` tracks the push subscriptions, and `sender.py` delivers to them through the executor (`batch_queue.py`).
`alerts.py` adds events for queue trouble, and `maintenance.py` runs those checks and deletes old events.
"""
