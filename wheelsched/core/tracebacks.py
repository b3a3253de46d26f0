"""Keeps errors from holding on to the memory of their requests or handlers.

An error refers to the frames that it has passed through, and so to their request's body. If one of those frames also refers to the error,
only the garbage collector can free them, and a server process runs that rarely.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from types import FrameType, FunctionType, TracebackType
from typing import Any, Final, TypeVar

Error = TypeVar("Error", bound=BaseException)

# As a traceback's `tb_lasti`, this makes Python use its `tb_lineno`. It also marks the entries whose frames are empty.
_NO_INSTRUCTION: Final = -1


def without_frames(error: Error) -> Error:
    """Drop the tracebacks of an error and of those that led to it. Call this when an error becomes a result or a response."""
    for link in _chain_of(error):
        BaseException.with_traceback(link, None)  # An application's class may be frozen.
    return error


def without_variables(error: Error) -> Error:
    """Give an error, and those that led to it, tracebacks that show the same lines but hold no variables.

    Use this for an application's error, which it may have kept. `traceback.clear_frames` would close coroutines that are still running.
    """
    for link in _chain_of(error):
        entries, trace = [], link.__traceback__
        while trace is not None and trace.tb_lasti != _NO_INSTRUCTION:
            entries.append(trace)
            trace = trace.tb_next
        for entry in reversed(entries):
            code, module = entry.tb_frame.f_code, str(entry.tb_frame.f_globals.get("__name__"))
            frame = _empty_frame(module, code.co_filename, code.co_qualname, code.co_firstlineno)
            trace = TracebackType(trace, frame, _NO_INSTRUCTION, entry.tb_lineno or 0)
        BaseException.with_traceback(link, trace)
    return error


def _chain_of(error: BaseException) -> list[BaseException]:
    chain, seen = [error], {id(error)}  # An application's class may have its own equality.
    for link in chain:
        for earlier in (link.__cause__, link.__context__, *(link.exceptions if isinstance(link, BaseExceptionGroup) else ())):
            if earlier is not None and id(earlier) not in seen:
                seen.add(id(earlier))
                chain.append(earlier)
    return chain


def _never_started() -> Iterator[None]:
    yield


@lru_cache(maxsize=1_024)
def _empty_frame(module: str, path: str, name: str, first_line: int) -> FrameType:
    """Return a frame with a function's name and file. It belongs to a generator, because any other frame would refer to its callers."""
    code = _never_started.__code__.replace(co_filename=path, co_name=name.rpartition(".")[2], co_qualname=name, co_firstlineno=first_line)
    names: dict[str, Any] = {"__name__": module}
    names["generator"] = FunctionType(code, names)()  # Discarding it would run it, and give the frame a caller.
    frame: FrameType = names["generator"].gi_frame
    return frame
