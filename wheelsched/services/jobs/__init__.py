"""Reads, finds and changes jobs. Read `service.py` first.

`job_listing.py` finds jobs, `bulk_selection.py` selects them for bulk changes, `result_waiter.py` waits for them to finish, and
`error_summary.py` summarises their errors.
"""
