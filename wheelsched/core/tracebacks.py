"""Keeps expected errors from holding on to the memory of their requests.

An error refers to the frames that it has passed through, and so to their request's body. If one of those frames also refers to the error,
only the garbage collector can free them, and a server process runs that rarely.
"""

from __future__ import annotations

from typing import TypeVar

Error = TypeVar("Error", bound=BaseException)


def without_frames(error: Error) -> Error:
    """Drop the tracebacks of an error and of those that led to it. Call this when an error becomes a result or a response."""
    chain: list[BaseException] = [error]
    seen = {id(error)}
    for link in chain:
        BaseException.with_traceback(link, None)  # An application's class may be frozen, or have its own equality.
        for earlier in (link.__cause__, link.__context__, *(link.exceptions if isinstance(link, BaseExceptionGroup) else ())):
            if earlier is not None and id(earlier) not in seen:
                seen.add(id(earlier))
                chain.append(earlier)
    return error
