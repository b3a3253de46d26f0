"""Who belongs to the cluster and who holds what.

Promises. A raft id is one data directory for ever. A node takes part only once its directory is on record. A change under way is in the log
of the meta group, and whoever leads that goes on with it.

Read `members.py` first, the table of members. `identity.py` is who this node is and whom it met, `bootstrap.py` how nodes become a cluster
and join one, `membership.py` the driver that brings the groups to the table (`planning.py` decides, purely; `reports.py` is what nodes tell
each other for that), `admin.py` the operator's side, `parts.py` puts them together.
"""
