"""`wheelsched check`, which tells someone about failed jobs and current problems.

`reading.py` asks the nodes, with `failures.py`, `overdue.py`, `repairs.py` and `details.py`. `news.py` decides what is new, and
`clearing.py` what has ended; both are pure. `report.py` writes the text, and `sending.py` delivers it. `command.py` joins these steps.
"""
