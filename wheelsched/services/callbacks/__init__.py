"""The node's side of HTTP callbacks. Whose turn it is, `scheduler/callback_queue.py` says; the calls are made by
`executor/`, in its own process.

`callbacks.py` is what that process is given and what it reports, `process.py` keeps it running. `signing.py` has what calls are signed
with, and `targets.py` shows the breakers of all nodes as one.
"""
