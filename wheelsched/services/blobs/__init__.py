"""What a node keeps in object storage: payloads too large for the log (`blobs.py`), and jobs whose retention is over (`archive.py`).

A store that is down ends no node, and no job is purged before the archive has it. `store/objects.py` is the way there.
"""
