"""Multi-tenancy: authentication, authorisation, quotas and the audit log.

Tokens and tenants are stored in the meta group, which every node replicates, so a request is checked by the node that receives it.

Read `auth.py` first. `service.py` creates and deletes tenants and tokens, `quotas.py` enforces limits using the counts from `usage.py`,
and `audit.py` reads the audit log.
"""
