"""The rule for failed and repeated requests: a request takes effect once, and 503 always means that nothing happened.

- Once a handler has made a change, it runs every further step inside `after_change`, so that a failure is reported as 504.
- A forwarded request whose response is lost is sent again only if its route `is_safe`. Such a handler must make the same change each time
  it runs, or pass `Request.dedup_id` to the state machine, which then recognises the repetition. From format 3 on, it also recognises a
  command by its row in the audit log.
- A conflict that a resent request meets is reported as 504, because the first try may be its cause.

`tests/integration/http/test_takes_effect_once.py` checks both halves, and fails for a route that it does not know.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from contextlib import contextmanager

from wheelsched.api.context.request import Request, Response
from wheelsched.core.errors import OutcomeUnknown, Unavailable, WheelschedError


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


async def one_try(request: Request, response: Awaitable[Response]) -> Response:
    """Await one try of a request at its group's leader, and set `request.is_resent` if the outcome of a change is unknown.

    A 404, 409 or 412 promises that nothing was changed, so a later try reports it as `OutcomeUnknown`. The exception is a 404 for a DELETE,
    since the resource is gone either way.
    """
    try:
        return await response
    except OutcomeUnknown:
        request.is_resent = request.method != "GET"
        raise
    except WheelschedError as error:
        if request.is_resent and (error.status in (409, 412) or (error.status == 404 and request.method != "DELETE")):
            raise OutcomeUnknown(f"the request may have taken effect before its response was lost; now {error.detail}") from error
        raise
