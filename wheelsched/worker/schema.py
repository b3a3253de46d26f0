"""`Schema`: checks JSON against a type annotation and converts it to that type."""

from __future__ import annotations

import dataclasses
import types
import typing
from typing import Any, Final

import msgspec

from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.client.values import codec_for, is_model, to_plain

_FIELD_ERRORS_MAX: Final = 5


class Schema:
    """The type of a payload or result. Raises TypeError if JSON cannot be converted to it.

    `decode` and `prepare` raise ValueError with a message that names the field. It does not repeat the value, which may be a secret.
    """

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self.name: str = kind.__qualname__ if isinstance(kind, type) else repr(kind).replace("typing.", "")
        self._alternatives: list[Schema] = []
        self._decoder: msgspec.json.Decoder[Any] | None = None
        if kind is Any or kind is bytes or is_model(kind):
            return
        try:
            self._decoder = msgspec.json.Decoder(kind, dec_hook=_decode_custom)
        except TypeError:
            if typing.get_origin(kind) not in (typing.Union, types.UnionType):
                raise
            # msgspec rejects a union of several object types unless they are tagged. Try each in turn.
            self._alternatives = [Schema(member) for member in typing.get_args(kind)]
        else:
            _check_decodable(kind)

    def decode(self, raw: bytes) -> Any:
        """Return the value of `raw`. The type `bytes` stands for the bytes as they were sent."""
        if self.kind is Any:
            return decode_json(raw)
        if self.kind is bytes:
            return raw
        if self._decoder is not None:
            try:
                return self._decoder.decode(raw)
            except msgspec.DecodeError as error:  # a ValueError only in later versions of msgspec
                raise ValueError(str(error)) from None
        if not self._alternatives:
            return _validate_model(self.kind, raw)
        problems = []
        for alternative in self._alternatives:
            try:
                return alternative.decode(raw)
            except ValueError as error:
                problems.append(f"as {alternative.name}: {error}")
        raise ValueError("; ".join(problems))

    def prepare(self, value: Any) -> Any:
        """Return `value` in a form that the client can encode, after checking that `decode` will accept it."""
        # Unknown fields are ignored, so a record of another class could pass for one whose fields all have defaults.
        if is_record(self.kind) and is_record(type(value)) and not isinstance(value, self.kind):
            raise ValueError(f"got {type(value).__qualname__}")
        try:
            raw = encode_json(value)
        except TypeError:
            raw = encode_json(value := to_plain(value))  # sets and nested bytes, which the type converts back
        self.decode(raw)
        return value


def is_record(kind: Any) -> bool:
    """Return whether `kind` is a dataclass, a msgspec struct or a pydantic model."""
    return isinstance(kind, type) and (dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct) or is_model(kind))


def _validate_model(kind: Any, raw: bytes) -> Any:
    try:
        return kind.model_validate_json(raw)
    except ValueError as error:
        if not hasattr(error, "errors"):
            raise
        problems = [f"{each['msg']}{_at(each['loc'])}" for each in error.errors()]
    more = len(problems) - _FIELD_ERRORS_MAX
    raise ValueError("; ".join(problems[:_FIELD_ERRORS_MAX]) + (f"; and {more} more" if more > 0 else ""))


def _at(location: tuple[int | str, ...]) -> str:
    """Format a pydantic location as msgspec formats its own."""
    path = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in location)
    return f" - at `${path}`" if path else ""


def _decode_custom(kind: type, value: Any) -> Any:
    if (codec := codec_for(kind)) is not None and codec.decode is not None:
        try:
            return codec.decode(value)
        except (LookupError, ArithmeticError, AttributeError) as error:  # msgspec adds the field only to ValueError and TypeError
            raise ValueError(f"not a valid {kind.__qualname__} ({type(error).__name__})") from error
    if is_model(kind):
        return _validate_model(kind, encode_json(value))
    if kind is object:
        return value
    raise TypeError(f"{kind!r} has no JSON decoding")


def _check_decodable(kind: Any) -> None:
    """Raise TypeError if `kind` contains a class that nothing can decode. msgspec would notice only at the first value."""
    from msgspec import inspect

    pending: list[Any] = [inspect.type_info(kind)]
    seen: set[int] = set()
    while pending:
        node = pending.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        if isinstance(node, inspect.CustomType):
            codec = codec_for(node.cls)
            if not (node.cls is object or is_model(node.cls) or (codec is not None and codec.decode is not None)):
                name = getattr(node.cls, "__qualname__", node.cls)
                raise TypeError(f"{name} has no JSON decoding; add one with wheelsched.client.register_type")
        elif isinstance(node, inspect.Type | inspect.Field):
            pending += msgspec.structs.astuple(node)
        elif isinstance(node, tuple):
            pending += node
