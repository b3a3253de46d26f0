"""How a step's result is saved and read.

A step that has run is saved whatever its result's type, so that it never runs again. What JSON cannot keep is recorded with the step as its
*loss*, and every attempt gets an error in its place. A loss is `{"paths": [...]}` for parts of a result without a type, each path being a
list of keys and indexes, or `{"type": NAME}` for a result that would not come back unchanged as that type. The loss
`{"details": DETAILS}` is no error, because `details.py` restores it.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Awaitable, Collection, Generator, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, TypeAlias

from wheelsched.client import ResultUnavailable
from wheelsched.client.encoding import decode_json, is_plain
from wheelsched.client.values import to_plain
from wheelsched.worker.outcomes import encode_result
from wheelsched.worker.payloads.annotations import is_record
from wheelsched.worker.payloads.details import field_of, restore
from wheelsched.worker.payloads.masked_secrets import disable_masked_secrets, find_masks
from wheelsched.worker.payloads.schema import Schema

_Path: TypeAlias = list[str | int]
_UNRUN: Final = (Awaitable, Generator, AsyncGenerator, map, filter, partial)


class SavedStep(NamedTuple):
    """A step's result as JSON, and its loss, if it has one."""

    raw: bytes
    loss: dict[str, Any] | None = None


def has_not_run(result: Any) -> bool:
    """Return whether a step's result shows that its function was only set up to run, as calling an `async def` or a generator does."""
    if inspect.isgenerator(result):  # A generator expression may come at the end of real work.
        return result.gi_code.co_name != "<genexpr>" and inspect.getgeneratorstate(result) == inspect.GEN_CREATED
    return inspect.iscoroutine(result) or inspect.isasyncgen(result)


def encode_step_result(name: str, result: Any, schema: Schema) -> SavedStep:
    """Return what to save of a step's result. Raise TypeError only if the step has not run.

    Bytes become base64 if the step has a type that restores them, and are otherwise taken as JSON.
    """
    if inspect.iscoroutine(result):
        raise TypeError(f"step {name[:100]!r} returned a coroutine, which has not run; await it, or use await job.step in an async handler")
    if has_not_run(result):
        raise TypeError(f"step {name[:100]!r} returned a generator, which has not run; return instead of yielding")
    try:
        return _encode_untyped(result) if schema.kind is Any else _encode_typed(result, schema)
    except Exception:  # The work is done, so nothing that an encoder raises may prevent the save.
        if _has_unrun_code(result):
            raise TypeError(f"step {name[:100]!r} returned code that may not have run; call, await or consume it inside the step") from None
        return SavedStep(b"null", {"paths": [[]]})


def _has_unrun_code(result: Any) -> bool:
    """Return whether a result is or contains work that is still to be done, as `map(send, users)` or a list of coroutines is."""
    pending, seen = [result], set()
    while pending:
        if inspect.isroutine(item := pending.pop()) or issubclass(type(item), _UNRUN):
            return True
        if isinstance(item, dict | list | tuple) and id(item) not in seen:
            seen.add(id(item))
            pending += item.values() if isinstance(item, dict) else item
    return False


def _encode_typed(result: Any, schema: Schema) -> SavedStep:
    raw = encode_result(to_plain(result) if isinstance(result, bytes | bytearray) else result)
    if not find_masks(result, raw):  # A secret's own class can raise when it is used, which leaves the rest of the result usable.
        with suppress(Exception):
            _, details = schema.prepare(result)
            return SavedStep(raw, {"details": details} if details else None)
        try:
            schema.prepare(result, is_result=True)  # The work is done, so it is enough if the result comes back equal.
        except Exception:
            return SavedStep(raw, {"type": schema.name})
    return SavedStep(raw)


def _encode_untyped(result: Any) -> SavedStep:
    paths: list[_Path] = []
    try:
        raw = encode_result(result)
    except (TypeError, ValueError):
        if _has_unrun_code(result):
            raise
        raw = encode_result(_without_unencodable(result, [], paths))
    if masks := find_masks(result, raw):
        paths += _paths_to(masks, decode_json(raw), [])
    if not is_plain(result):
        paths += _paths_to_changed_keys(result, decode_json(raw), [])
    return SavedStep(raw, {"paths": paths} if paths else None)


def _without_unencodable(value: Any, path: _Path, lost: list[_Path]) -> Any:
    """Return `value` with None for each part that has no JSON form, and add their paths to `lost`."""
    if isinstance(value, dict) and all(type(key) is str for key in value):
        return {key: _without_unencodable(item, [*path, key], lost) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_without_unencodable(item, [*path, index], lost) for index, item in enumerate(value)]
    try:
        return decode_json(encode_result([value]))[0] if path else decode_json(encode_result(value))  # Only bytes at the top are JSON.
    except (TypeError, ValueError):
        lost.append(path)
        return None


def _paths_to_changed_keys(value: Any, saved: Any, path: _Path) -> Iterator[_Path]:
    """Yield the path of each dictionary that is `saved` with strings in place of its keys, so that a lookup would find nothing."""
    if isinstance(saved, list) and isinstance(value, list | tuple):
        for index, (item, inner) in enumerate(zip(value, saved, strict=False)):
            yield from _paths_to_changed_keys(item, inner, [*path, index])
    elif isinstance(saved, dict) and isinstance(value, dict) and not all(isinstance(key, str) for key in value):
        yield path
    elif isinstance(saved, dict) and (isinstance(value, dict) or is_record(type(value))):
        for key, inner in saved.items():
            if isinstance(inner, dict | list):
                yield from _paths_to_changed_keys(value.get(key) if isinstance(value, dict) else field_of(value, key), inner, [*path, key])


def _paths_to(masks: Collection[str], value: Any, path: _Path) -> Iterator[_Path]:
    if isinstance(value, str) and value in masks:
        yield path
    elif isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _paths_to(masks, item, [*path, key])


def step_result(name: str, saved: SavedStep, schema: Schema) -> Any:
    """Return the result of a saved step. Raise `ResultUnavailable` if it is not what the step has returned as the type of `schema`."""
    loss = saved.loss or {}
    if schema.kind is Any:
        root = [decode_json(saved.raw)]
        for path in loss.get("paths", ()):
            _put(root, [0, *path], _Lost(name, path))
        return root[0]
    if loss.get("paths"):
        _Lost(name, loss["paths"][0]).fail()
    try:
        result = schema.decode(saved.raw, reject_ambiguous=True)
    except ValueError as error:
        raise ResultUnavailable(f"step {name[:100]!r} is saved, but its result is not a valid {schema.name}: {error}") from None
    if loss.get("type") == schema.name:
        raise ResultUnavailable(
            f"step {name[:100]!r} is saved, but its result does not come back unchanged as a {schema.name}; pass its exact type, or none"
        )
    disable_masked_secrets(result)
    return restore(result, loss.get("details", {}))


def _put(container: Any, path: _Path, value: Any) -> None:
    for key in path[:-1]:
        container = container[key]
    container[path[-1]] = value


class _Lost:
    """Stands for a part of a step's result that was not saved, and raises when it is used."""

    def __init__(self, step: str, path: _Path) -> None:
        self._what = f"result{''.join(f'[{key!r}]' for key in path)}"[:200] + f" of step {step[:100]!r}"

    def __repr__(self) -> str:
        return f"<unsaved {self._what}>"

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # Python and libraries probe for such names.
            raise AttributeError(name)
        self.fail()

    def fail(self, *_: object) -> NoReturn:
        raise ResultUnavailable(
            f"the step has run and is saved, but {self._what} is a secret or has no JSON form; use it inside the step. "
            "A dictionary whose keys are not strings needs a step with a type. To run the step again, give it another name"
        )

    __bool__ = __str__ = __bytes__ = __format__ = __getitem__ = __len__ = __iter__ = __call__ = __int__ = __float__ = fail
    __add__ = __radd__ = __eq__ = __hash__ = fail
