"""How values that JSON has no type for are written: dates, UUIDs, decimals, dataclasses, models and the application's own types."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import msgspec

T = TypeVar("T")


class TypeCodec(NamedTuple):
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any] | None


_codecs: dict[type, TypeCodec] = {}


def register_type(kind: type[T], encode: Callable[[T], Any], decode: Callable[[Any], T] | None = None) -> None:
    """Add a JSON encoding for one of your own classes and its subclasses. It applies to every payload and result in this process.

    Raises ValueError for a class that already has a built-in encoding, such as a dataclass or `datetime`.

    Args:
        kind: The class.
        encode: Converts an instance to a value that can be encoded.
        decode: Converts the JSON value back to an instance. It is required if a typed payload or result contains the class.
    """
    import msgspec.inspect  # most programs register nothing, and the client must be quick to import

    if issubclass(kind, str | int | float | list | tuple | dict) or not isinstance(
        msgspec.inspect.type_info(kind), msgspec.inspect.CustomType
    ):
        raise ValueError(f"{kind.__qualname__} has a built-in JSON encoding, which cannot be replaced")
    _codecs[kind] = TypeCodec(encode, decode)


def codec_for(kind: type) -> TypeCodec | None:
    """Return the codec that was registered for `kind` or for its nearest base class."""
    return next((_codecs[base] for base in getattr(kind, "__mro__", ()) if base in _codecs), None)


def is_model(kind: Any) -> bool:
    """Return whether `kind` is a pydantic model class. It is recognised by its methods, so that pydantic is never imported."""
    return hasattr(kind, "model_dump") and hasattr(kind, "model_validate_json")


def to_plain(value: Any) -> Any:
    """Return `value` as dictionaries, lists, strings, numbers, booleans and None. Raises TypeError for a type without an encoding."""
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_encode_custom)


def json_default(value: Any) -> Any:
    """Convert a value that `json.dumps` cannot write, as its `default` function."""
    if isinstance(value, bytes | bytearray | memoryview | msgspec.Raw | set | frozenset):
        # Only a typed field can turn base64 or a list back into these, so elsewhere they are more likely a mistake.
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable; convert it to a string or a list")
    try:
        return to_plain(value)
    except TypeError as error:
        if hasattr(type(value), "enqueue") and hasattr(type(value), "module_path"):
            remedy = "call its enqueue(...), or to schedule it, register it with @app.function instead and pass function.new(...)"
            raise TypeError(f"a task of Django's Tasks API is not JSON serializable, and has no new(...); {remedy}") from error
        raise


def _encode_custom(value: Any) -> Any:
    kind = type(value)
    if (codec := codec_for(kind)) is not None:
        return codec.encode(value)
    if is_model(kind):
        return value.model_dump(mode="json", by_alias=True, round_trip=True)
    raise TypeError(f"Object of type {kind.__name__} is not JSON serializable; add an encoding with wheelsched.client.register_type")
