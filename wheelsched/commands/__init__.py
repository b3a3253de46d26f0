"""Runs programs as jobs, for `wheelsched exec` and `wheelsched crontab`. Both are applications on the worker. See docs/switch/crontab.md.

Guarantees:
- The worker's machine decides what runs. Nothing in a job becomes a command, an argument, a user or a variable's name.
- A command does not outlive its worker, and one that the worker has signalled has not succeeded.
- A crontab's job is acknowledged before its command starts, so an interrupted command does not repeat.

Read `exec_app.py` first, then `launcher.py`, which runs one command, and then `crontab_app.py`. This file imports nothing, because the
small process in `guard.py` loads it too.
"""
