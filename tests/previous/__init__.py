"""Runs a release's own tests, manual and example on today's code. `docs/contributing/formats.md` describes the check."""
