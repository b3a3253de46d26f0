"""Tests a worker in any language against the rules in docs/reference/worker-protocol.md.

README.md has the contract for the worker under test. Read `scenarios.py` first: each scenario drives a `Trial`, which is one worker
process behind its own faulty proxy. Verdicts rest only on what the node, the proxy and the hold server saw.
"""

from sdk.conformance.runner import Report, check_worker
from sdk.conformance.worker_process import WorkerDidNotStart

__all__ = ["Report", "WorkerDidNotStart", "check_worker"]
