"""Checks that a due job starts after a fault, although no further request arrives. docs/contributing/liveness.md explains why.

`scenario.py` runs one seed, with a feature from `features.py` and a fault from `faults.py`. `seeds.py` chooses them and the cluster, and
`renewals.py` removes a periodic repair to show that the simulation notices.
"""
