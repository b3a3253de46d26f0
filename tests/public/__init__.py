"""Snapshots of each release's public surface, and the test that today's code still offers all of it.

`record.py` describes a tree, `compare.py` lists what a later description lacks. A snapshot is recorded once, by the release's own code,
and is never edited.
"""
