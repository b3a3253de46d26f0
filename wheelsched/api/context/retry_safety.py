"""The rule for failed and repeated requests: a request takes effect once, and 503 always means that nothing happened.

- Once a handler has made a change, it runs every further step inside `after_change`, so that a failure is reported as 504.
- A forwarded request whose response is lost is sent again only if its route `is_safe`. Such a handler must make the same change each time
  it runs, or pass `Request.dedup_id` to the state machine, which then recognises the repetition.

`tests/integration/http/test_takes_effect_once.py` checks both halves, and fails for a route that it does not know.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from wheelsched.core.errors import OutcomeUnknown, Unavailable


@contextmanager
def after_change(what_happened: str) -> Iterator[None]:
    """Turn an `Unavailable` (503) raised in the block into `OutcomeUnknown` (504).

    Use this around the steps that follow a request's first change, because 503 promises that nothing happened. `what_happened` describes
    that change in the error message.
    """
    try:
        yield
    except Unavailable as error:
        raise OutcomeUnknown(f"{what_happened}, but the request could not be finished: {error.detail}") from error
