"""Who calls, what they may, how much of it, and who changed what.

Tokens and tenants are rows of the meta group, which every node has: a call is measured where it comes in.

Read `access.py` first. `tenants.py` makes tenants and tokens and takes them away, `quotas.py` keeps a tenant's limits by what `usage.py`
counts, and `audit.py` reads the records of changes.
"""
