"""The executor: the child process of a node that makes HTTP callbacks. Nobody imports it; the node runs `python -m wheelsched.executor`.

It is a worker like any other: it claims jobs, keeps their leases and reports how they ended, over a Unix socket of its node. The node
decides which call is begun when (places, breakers, caps); here is decided how a call is made and what its answer means.

What it promises:

- Every call ends as one row of the table in `outcomes.py`, within the job's `timeout_s`, whatever the receiver does.
- No connection to an address that may not be called, judged where it is dialled (`addresses.py`, `CallbackSender._socket`).
- A secret goes to the host in whose folder it lies, and over TLS only (`hosts.py`).
- No receiver and no name server holds up the calls of others: nothing is shared between tenants but the loop (`names.py`).
- One bad job or batch fails alone and never ends the process (`runtime/containment.py`).
- Its node gone, it is gone within a second.

Decided: a process of its own, because 3,000 calls a second make turns of an event loop of 59 ms, and every timer of the node would wait
for them. aiohttp, because it is here already: 0.1 ms a call.

Read `runner.py` first (claim, call, report), then `caller.py` (one call) and `outcomes.py`. Signatures are in `wheelsched/webhooks.py`,
which receivers import too.
"""
