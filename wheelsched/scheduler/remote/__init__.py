"""Queues that several nodes serve: the jobs of every leader come to the workers of any node, under one cap and one rate.

It is memory, and is not built for a node that is alone. A lease is still made by the log of the job's group, and nowhere else.

`remote_claims.py` is the side of the worker's node, `offers.py` that of the job's leader. `allowances.py` is a node's part of the caps and
rates, which `coordinator.py` shares out.
"""
