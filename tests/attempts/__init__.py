"""Checks how attempts end: against the table in sdk/attempt_outcomes.toml, and with generated handlers."""
