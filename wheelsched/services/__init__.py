"""Jobs, queues and schedules as callers ask for them, in milliseconds and bytes: what `api/` turns into HTTP.

Each part answers for the groups that this node leads, from their rows and the dispatcher's memory, and puts together what all leaders have.

`views.py` has what they answer with. `jobs.py` reads jobs, which `listing.py` finds and whose errors `failures.py` puts into one line.
`queues.py` shows and sets queues, and `trouble.py` says what is wrong with one. `schedules.py` keeps schedules, with `recent_runs.py`;
`zones.py` lets them follow new time-zone data, and `forecast.py` counts what will be due. `attempts.py` is what workers call.
"""
