"""The payload of an `@app.function`, `{"task": name, "args": [...], "kwargs": {...}}`, checked against the function's parameters."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from wheelsched.client.encoding import decode, decode_json
from wheelsched.client.payload_details import Details
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.outcomes import ArgumentsMismatch, encode_result
from wheelsched.worker.payloads.details import restore
from wheelsched.worker.payloads.schema import Schema
from wheelsched.worker.tasks.signature import HandlerTypes

# How many ways of calling one function are remembered. Only one with `*args` or `**kwargs` can have more.
_SHAPES_MAX: Final = 64
_CALL_FIELDS: Final = frozenset({"task", "args", "kwargs"})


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
        call = Arguments(payload.args or [], payload.kwargs or {})
        for name, place in self._receivers_of(len(call.args), tuple(call.kwargs)):
            values: Any = call.args if type(place) is int else call.kwargs
            try:
                values[place] = self._schemas[name].decode(bytes(values[place]))
            except (TypeError, ValueError) as error:
                raise _mismatch(name, error) from None
        return call

    def prepare(self, value: Any, *, is_result: bool = False) -> tuple[Any, Details | None]:
        """Prepare each argument. The details have those of each argument under its position or keyword."""
        if not (type(value) is dict or isinstance(value, Mapping)) or not _CALL_FIELDS.issuperset(value):
            return super().prepare(value, is_result=is_result)
        args, kwargs = [*(value.get("args") or ())], {**(value.get("kwargs") or {})}
        details: Details = {}
        for name, place in self._receivers_of(len(args), tuple(kwargs)):
            values: Any = args if type(place) is int else kwargs
            try:
                values[place], found = self._schemas[name].prepare(values[place])
            except (TypeError, ValueError) as error:
                raise _mismatch(name, error) from None
            if found:
                details[str(place) if type(place) is int else f".{place}"] = found
        return {**value, "args": args, "kwargs": kwargs}, details

    def _restore(self, value: Arguments, details: Details) -> Arguments:
        args = [restore(item, details.get(str(position), {})) for position, item in enumerate(value.args)]
        return Arguments(args, {name: restore(item, details.get(f".{name}", {})) for name, item in value.kwargs.items()})

    def by_name(self, raw: bytes) -> dict[str, Any]:
        """Return a call's arguments by parameter, with the defaults. They are JSON values where possible, so that they can be compared."""
        args, kwargs = self.decode(raw)
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return {name: _as_json(value) for name, value in bound.arguments.items()}


def _mismatch(parameter: str, error: Exception) -> ArgumentsMismatch:
    return ArgumentsMismatch(f"argument {parameter!r}: {error}")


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
            return Schema(Any, is_nested=True)
        try:
            kind = self._resolve(parameter.annotation)
            if getattr(kind, "__origin__", kind) is Job:
                raise TypeError("a function does not receive the Job; call current_job() in it, or use @app.task")
            return Schema(kind | None if parameter.default is None and kind is not Any else kind, is_nested=True)
        except Exception as error:
            raise self._unusable(f"parameter {parameter.name}", error) from error
