"""`wheelsched check`, which tells someone about failed jobs and current problems.

`reading.py` asks the nodes, with `failures.py` and `details.py`. `news.py` decides what is new, and is pure. `report.py` writes the text,
and `sending.py` delivers it. `command.py` joins these steps.
"""
