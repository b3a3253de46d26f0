"""Data written by each release, and the tests that keep it readable. `docs/contributing/formats.md` explains how a release is recorded."""
