"""The payload of an `@app.function`, `{"task": name, "args": [...], "kwargs": {...}}`, checked against the function's parameters."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from wheelsched.client.encoding import decode, decode_json
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.outcomes import ArgumentsMismatch, encode_result
from wheelsched.worker.payloads.schema import Schema, is_simple
from wheelsched.worker.tasks.signature import HandlerTypes

# How many ways of calling one function are remembered. Only one with `*args` or `**kwargs` can have more.
_SHAPES_MAX: Final = 64


class Arguments(NamedTuple):
    """The decoded arguments of one call."""

    args: Sequence[Any]
    kwargs: Mapping[str, Any]


class _Payload(msgspec.Struct, forbid_unknown_fields=True):
    task: str | None = None
    args: list[msgspec.Raw] | None = None
    kwargs: dict[str, msgspec.Raw] | None = None
    # The jobs of a Django task have these too. They are ignored, so that the task can become a function while its jobs wait.
    priority: Any = None
    run_after: Any = None
    enqueued_at: Any = None

    def __post_init__(self) -> None:
        # A Django task's job has all four. In any other payload, such a field is a misplaced argument or option.
        if self.priority is None or self.task is None or self.args is None or self.kwargs is None:
            for name in ("priority", "run_after", "enqueued_at"):
                if getattr(self, name) is not None:
                    raise ValueError(f"Object contains unknown field `{name}`")


class _Unannotated(Schema):
    """The type of a parameter without an annotation. It takes only what JSON gives back unchanged, except that a tuple becomes a list."""

    def __init__(self) -> None:
        super().__init__(Any)

    def prepare(self, value: Any) -> Any:
        if is_simple(value):
            return value
        _check_plain(value)
        return super().prepare(value)


def _check_plain(value: Any) -> None:
    pending, seen = [value], set()
    while pending:
        item = pending.pop()
        if not isinstance(item, str | int | float | list | tuple | dict | None):
            raise ValueError(f"a {type(item).__qualname__} would arrive as plain JSON; annotate the parameter with its type, or with Any")
        if isinstance(item, dict) and not all(isinstance(key, str) for key in item):
            raise ValueError("a dictionary's keys would arrive as strings; annotate the parameter with its type, or with Any")
        if isinstance(item, list | tuple | dict) and id(item) not in seen:
            seen.add(id(item))
            pending += item.values() if isinstance(item, dict) else item


class ArgumentsSchema(Schema):
    """Converts each argument by its parameter's type. A scheduled run has no payload, which is a call without arguments."""

    def __init__(self, signature: inspect.Signature, schemas: Mapping[str, Schema]) -> None:
        super().__init__(Any)
        self.name = f"call with the parameters ({', '.join(signature.parameters)})"
        self._signature, self._schemas = signature, schemas
        self._receivers_of = functools.lru_cache(_SHAPES_MAX)(functools.partial(_receivers, signature))

    def decode(self, raw: bytes, *, reject_ambiguous: bool = False) -> Arguments:
        try:
            payload = decode(raw, _Payload | None) or _Payload()  # type: ignore[arg-type]
        except msgspec.DecodeError as error:
            raise ValueError(f'{error}; expected {{"args": [...], "kwargs": {{...}}}}') from None
        return self._convert(payload.args or (), payload.kwargs or {}, lambda schema, value: schema.decode(bytes(value)))

    def prepare(self, value: Any) -> Any:
        if not isinstance(value, Mapping) or not value.keys() <= {"task", "args", "kwargs"}:
            return super().prepare(value)
        args, kwargs = self._convert(value.get("args") or (), value.get("kwargs") or {}, lambda schema, item: schema.prepare(item))
        return {**value, "args": args, "kwargs": kwargs}

    def by_name(self, raw: bytes) -> dict[str, Any]:
        """Return a call's arguments by parameter, with the defaults. They are JSON values where possible, so that they can be compared."""
        args, kwargs = self.decode(raw)
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return {name: _as_json(value) for name, value in bound.arguments.items()}

    def _convert(self, args: Sequence[Any], kwargs: Mapping[str, Any], convert: Callable[[Schema, Any], Any]) -> Arguments:
        converted = Arguments([*args], {**kwargs})
        for name, place in self._receivers_of(len(args), tuple(kwargs)):
            values: Any = converted.args if type(place) is int else converted.kwargs
            try:
                values[place] = convert(self._schemas[name], values[place])
            except (TypeError, ValueError) as error:
                raise ArgumentsMismatch(f"argument {name!r}: {error}") from None
        return converted


def _receivers(signature: inspect.Signature, count: int, keywords: tuple[str, ...]) -> list[tuple[str, int | str]]:
    """Return the parameter that receives each argument of a call, with the argument's position or keyword."""
    try:
        # Binding each argument's position or keyword, instead of its value, shows which parameter receives it.
        bound = signature.bind(*range(count), **{keyword: keyword for keyword in keywords})
    except TypeError as error:
        raise ArgumentsMismatch(str(error)) from None
    return [
        (name, place) for name, places in bound.arguments.items() for place in (places if isinstance(places, tuple | dict) else [places])
    ]


def _as_json(value: Any) -> Any:
    try:
        return value if isinstance(value, bytes | set | frozenset) else decode_json(encode_result(value))
    except (TypeError, ValueError):  # A default need not have an encoding.
        return value


class FunctionTypes(HandlerTypes):
    """The types in the annotations of an ordinary function, as in `def remind(invoice: int, due: date) -> Receipt`."""

    @functools.cached_property
    def payload(self) -> Schema:
        """The schema of a call. Raises TypeError if a parameter's type is unusable."""
        if self._signature is None:
            raise TypeError(f"task {self._task!r}: the function has no signature; wrap it in a function of your own")
        return ArgumentsSchema(self._signature, {name: self._schema_of(each) for name, each in self._signature.parameters.items()})

    def _schema_of(self, parameter: inspect.Parameter) -> Schema:
        if parameter.annotation is parameter.empty:
            return _Unannotated()
        try:
            kind = self._resolve(parameter.annotation)
            if getattr(kind, "__origin__", kind) is Job:
                raise TypeError("a function does not receive the Job; call current_job() in it, or use @app.task")
            return Schema(kind | None if parameter.default is None and kind is not Any else kind, is_nested=True)
        except Exception as error:
            raise self._unusable(f"parameter {parameter.name}", error) from error
