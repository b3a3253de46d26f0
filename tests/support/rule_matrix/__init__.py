"""Crosses the rules that a job can have with the routes by which it can come to exist.

`rules.py` has a check for each rule, `routes.py` a driver for each route, and `table.py` what to expect of each pair. `cell.py` has the
cluster on which they run. `tests/integration/jobs/test_rules_on_routes.py` runs them all.
"""
