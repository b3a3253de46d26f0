"""Rejects the options that `App` does not have, which its `**access` would otherwise accept."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Callable, Iterable
from typing import Any, Final

from wheelsched.client.access import AccessOptions

_WAIT_REMEDY: Final = "to limit how long enqueueing waits, give the App enqueue_timeout_s"
# These options of a client look like defaults for jobs.
_REMEDIES: Final = {
    "retries": f"to limit a job's attempts, give the App retry={{'max_attempts': ...}}, and {_WAIT_REMEDY}",
    "timeout_s": f"to limit a job's run time, give its task timeout_s, and {_WAIT_REMEDY}",
    "backoff": "to space a job's attempts, give the App retry={'initial_backoff_s': ...}",
}


def check_access_names(owner: Callable[..., Any], names: Iterable[str]) -> None:
    """Raise TypeError if the `**access` of `owner` has received a name that is not in `AccessOptions`."""
    for name in names:
        if name not in AccessOptions.__annotations__:
            closest = difflib.get_close_matches(name, [*inspect.signature(owner).parameters, *AccessOptions.__annotations__], n=1)
            remedy = f"; {_REMEDIES[name]}" if name in _REMEDIES else f"; did you mean {closest[0]!r}?" if closest else ""
            raise TypeError(f"{owner.__qualname__} has no option {name!r}{remedy}")
