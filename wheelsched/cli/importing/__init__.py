"""The `wheelsched import` commands, which use `cron/importers` to migrate schedules from other schedulers.

Read `commands.py` first. `apply.py` stores a plan on a node, and `diff.py` compares a plan with the old scheduler's log.
"""
