"""Data that a node keeps in object storage: payloads too large for the log (`service.py`) and expired jobs (`job_archive.py`).

An outage of the object store never stops a node. A job is purged only after it has been archived.
Read `service.py` first; the storage client is `store/object_store.py`. A cluster without object storage keeps small
blobs in its replicated store instead (`replicated.py`). `leftovers.py` moves a single node's blobs to either place.
"""
