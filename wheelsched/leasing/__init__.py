"""The worker's half of the lease protocol, shared by the SDK's worker, the executor, the Celery transport and the test node.

The rules are pure. `lease.py` says when a job may start, when its lease needs renewing, and what the response to a heartbeat means.
`report.py` says what to do after the response to an outcome. `heartbeats.py` applies the former on a thread, and `reporter.py` applies
the latter on an event loop. Code that has its own threads or processes calls the rules directly.
"""
