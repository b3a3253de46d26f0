"""Data written by each release, and the tests that keep it readable. `docs/formats.md` explains how a release is recorded."""
