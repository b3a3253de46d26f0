"""The executor: a node's child process that sends HTTP callbacks. The node starts it with `python -m wheelsched.executor`.

The executor is an ordinary worker. It claims jobs, renews their leases and reports their outcomes, over a Unix socket to its node. The node
decides when each request starts, by applying concurrency limits and circuit breakers. The executor decides how to send a request and what
its response means.

Guarantees:
- Every request ends in one of the outcomes in `outcomes.py` within the job's `timeout_s`, whatever the receiver does.
- It never connects to a forbidden address. The check runs when the socket is created (`connections/dialer.py`).
- A secret is sent only to the host in whose directory it is stored, and only over TLS (`host_secrets.py`).
- An authorization, a proxy password or, in an error, any secret that a response repeats is not stored (`masking.py`, `oauth_responses.py`).
- A slow receiver or DNS server cannot delay other tenants, which share only the event loop (`connections/dns.py`).
- New connections to one server take turns, so that they do not overflow its backlog (`connections/server_turns.py`).
- A bad job or batch fails alone and never ends the process (`runtime/error_boundary.py`).
- A connection may be opened before a job is due, but no request is sent early (`connections/connect_ahead.py`).
- The process exits within a second of its node.

It is a separate process because 3,000 requests a second stretch an event loop iteration to 59 ms, which would delay all of the node's
timers. It uses aiohttp's connections, and for most requests bypasses its session (`plain_requests.py`).

Read `runner.py` first (claim, send, report), then `sender.py` (one request) and `outcomes.py`. The messages exchanged with the node are in
`core/schemas/executor.py`. Signatures are in `wheelsched/webhooks.py`, which receivers also import.
"""
