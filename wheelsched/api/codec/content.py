"""Declares the fields of a job that hold a user's own JSON, which may be large or secret.

Private queues and the basic view hide them all, and a batch's response omits them once it is too large.
"""

from __future__ import annotations

from typing import Final

# Each field of `Job`, with the request field in which `reject_credentials` checks it. The last three are not checked, because rejecting
# a heartbeat or a completion would lose an attempt and repeat its work.
_CHECKED_AS: Final = {"payload": "payload", "checkpoint": "state", "progress": None, "result": None, "last_error": None}

JOB_FIELDS: Final = tuple(_CHECKED_AS)
CHECKED_REQUEST_FIELDS: Final = tuple(filter(None, _CHECKED_AS.values()))
