"""The foundations that every other package may import: errors, limits, ids, settings, time formats and the HTTP schemas.

Nothing here depends on the server or reads a clock. Code that needs time or randomness takes the `Clock` and `Rng` protocols. This file has
no imports, so that the SDK loads only the modules that it uses.

Read `ids.py` first: a job's id contains its partition, which determines the Raft group that stores it.
"""
