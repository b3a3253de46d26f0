"""`Schema`: checks JSON against a type annotation and converts it to that type."""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.client.payload_details import Details, PayloadWithDetails
from wheelsched.client.values import codec_for, is_model, to_plain
from wheelsched.worker.payloads.aliases import has_one_way_aliases, with_readable_names
from wheelsched.worker.payloads.annotations import class_of, is_record, members_of
from wheelsched.worker.payloads.details import restore
from wheelsched.worker.payloads.round_trip import Rules, compare
from wheelsched.worker.payloads.stored_details import DETAILS_NAME, split_details

_FIELD_ERRORS_MAX: Final = 5


class Schema:
    """The type of a payload or result. Raises TypeError if JSON cannot be converted to it.

    `decode` and `prepare` raise ValueError with a message that names the field. It does not repeat the value, which may be a secret.

    Bytes stand for JSON that is already encoded, unless the value `is_nested` in a payload. There they are written as base64.
    """

    def __init__(self, kind: Any, *, is_nested: bool = False) -> None:
        self.kind = kind
        self._is_nested = is_nested
        self._members = members_of([kind])
        self.name: str = kind.__qualname__ if isinstance(kind, type) else repr(kind).replace("typing.", "")
        self._alternatives: list[Schema] = []
        self._decoder: msgspec.json.Decoder[Any] | None = None
        if kind is Any or (kind is bytes and not is_nested) or is_model(kind):
            return
        try:
            self._decoder = msgspec.json.Decoder(kind, dec_hook=_decode_custom)
        except TypeError:
            if typing.get_origin(kind) is not typing.Union:
                raise
            # msgspec rejects a union of several object types unless they are tagged. Try each in turn.
            self._alternatives = [Schema(member, is_nested=is_nested) for member in typing.get_args(kind)]
        else:
            _check_decodable(kind)

    def decode(self, raw: bytes, *, reject_ambiguous: bool = False) -> Any:
        """Return the value of `raw`. If several members of a union fit equally well, take the first unless `reject_ambiguous` is set."""
        if self.kind is Any:
            return decode_json(raw)
        if self._decoder is not None:
            try:
                return self._decoder.decode(raw)
            except msgspec.DecodeError as error:  # a ValueError only in later versions of msgspec
                raise ValueError(str(error)) from None
        if self.kind is bytes:
            return raw
        if not self._alternatives:
            return _validate_model(self.kind, raw)
        values, problems = [], []
        for alternative in self._alternatives:
            try:
                values.append(alternative.decode(raw))
            except ValueError as error:
                problems.append(f"as {alternative.name}: {error}")
        if not values:
            raise ValueError("; ".join(problems))
        return values[0] if len(values) == 1 else _best_fit(values, decode_json(raw), reject_ambiguous)

    def decode_payload(self, raw: bytes, labels: Mapping[str, str]) -> Any:
        """Return the payload of a job as it was sent, with the details that were stored beside it."""
        raw, details = split_details(raw, labels)
        value = self.decode(raw)
        if details is None:
            return value
        try:
            return self._restore(value, details)
        except (LookupError, ImportError, TypeError, AttributeError) as error:  # This machine may lack a time zone.
            raise ValueError(f"{DETAILS_NAME} cannot be applied: {error}") from None

    def _restore(self, value: Any, details: Details) -> Any:
        return restore(value, details)

    def prepare(self, value: Any, *, is_result: bool = False) -> tuple[Any, Details | None]:
        """Return `value` in a form that the client can encode, and what `decode` will lack of it. Raise if anything else would change."""
        if (type(value) is self.kind or self.kind is Any) and is_simple(value):
            return value, None
        if type(value) is PayloadWithDetails:
            value = dict(value)
        # Unknown fields are ignored, so a record of another class could pass for one whose fields all have defaults.
        if is_record(self.kind) and is_record(type(value)) and not isinstance(value, class_of(self.kind)):
            raise ValueError(f"got {type(value).__qualname__}")
        is_bytes = isinstance(value, bytes | bytearray | memoryview | msgspec.Raw)
        prepared = to_plain(value) if is_bytes and self._is_nested else value
        try:
            raw = encode_json(prepared)
        except TypeError:
            raw = encode_json(prepared := to_plain(value))  # sets and nested bytes, which the type converts back
        received = self.decode(raw)
        return prepared, compare(
            value, received, self._members, "$", Rules(is_result=is_result)
        ) if self._is_nested or not is_bytes else None


def is_simple(value: Any) -> bool:
    """Return whether `value` is certain to survive JSON. Other text may have a lone surrogate, and an integer too many digits."""
    kind = type(value)
    return (kind is str and value.isascii()) or (kind is int and value.bit_length() < 64) or kind is bool or value is None


def _best_fit(values: list[Any], data: Any, reject_ambiguous: bool) -> Any:
    """Return the one of `values`, all decoded from the JSON value `data`, that is most likely to have been written as `data`."""
    misfits = []
    for value in values:
        _set_defaults(value)
        try:
            written = decode_json(encode_json(value if isinstance(value, bytes) else to_plain(value)))
        except (TypeError, ValueError):
            written = None
        misfits.append((_count_ignored(data, written), written != data))
    best = [value for value, misfit in zip(values, misfits, strict=True) if misfit == min(misfits)]
    if reject_ambiguous and (others := [value for value in best if is_record(type(value)) and value != best[0]]):
        raise ValueError(f"JSON cannot tell a {type(best[0]).__qualname__} from a {type(others[0]).__qualname__}; add a field that does")
    return best[0]


def _set_defaults(value: Any) -> None:
    """Copy the defaults of decoded dataclasses into the instances. msgspec leaves them on the class, and then does not write them."""
    if dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            if hasattr(value, field.name):
                object.__setattr__(value, field.name, item := getattr(value, field.name))
                _set_defaults(item)
    elif isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            _set_defaults(item)


def _count_ignored(data: Any, written: Any) -> int:
    """Return how many fields of `data`, at any depth, are missing from `written`."""
    if isinstance(data, dict) and isinstance(written, dict):
        return sum(_count_ignored(value, written[key]) if key in written else 1 for key, value in data.items())
    if isinstance(data, list) and isinstance(written, list):
        return sum(map(_count_ignored, data, written))
    return 0


def _validate_model(kind: Any, raw: bytes) -> Any:
    if has_one_way_aliases(kind):
        raw = encode_json(with_readable_names(decode_json(raw), [kind]))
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
