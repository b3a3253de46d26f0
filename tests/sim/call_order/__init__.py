"""Checks the order of each job key from the call to the handler: `python -m tests.sim.call_order`.

`story.py` numbers each key's calls and makes them under faults, `callers.py` runs the real SDKs, relay and command line against the
simulated cluster, and `judge.py` compares the numbers with what handlers and receivers saw.
"""
