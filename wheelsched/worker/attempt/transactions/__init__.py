"""Keeps a step or a checkpoint from being saved while its writes to a database are uncommitted. Read `checks.py` first."""
