"""Read-only explanations for operators, shown in the console and the CLI. Running a job never depends on this package.

Read `overview.py` first: it reports what needs attention. `wait_reasons.py` explains why a job is not running, and `dead_letters.py`
groups dead jobs by their error.
"""
