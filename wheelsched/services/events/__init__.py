"""What goes out of a cluster: every transition of every job, in order per job, at least once.

No reader and no receiver can stop the scheduler. Events are kept for `feed.keep_s` whoever has read them; who comes later is told so.

`engine/events.py` writes the rows. `events.py` makes events of them, `reading.py` gathers those from the leaders of all groups, `sinks.py`
knows who wants them pushed, `sending.py` does so through the executor (`outbox.py`). `alerts.py` adds what is wrong with queues, when
`upkeep.py` says that it is time.
"""
