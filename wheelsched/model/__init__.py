"""The data that the state machine works on: job statuses, commands, effects, and the keys and rows that are written to disk.

The package has only data types and pure functions, with no I/O, clock or randomness. Field order, tags and key layouts are part of the
stored format (`formats.py`). Read `states.py` first (a job's statuses and transitions), then `rows.py` (how a job is stored) and
`commands.py` (what changes it).
"""
