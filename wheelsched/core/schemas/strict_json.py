"""Decode request bodies strictly, and explain what is wrong with invalid ones.

Nesting is limited and duplicate fields are rejected. The client's own values, such as payloads, are kept byte for byte.

msgspec decodes and type-checks a job in about 1 us, but differs from the API contract in four ways:
- It accepts invalid UTF-8 inside a value that it skips.
- It accepts duplicate fields.
- It rejects lone surrogates inside a value that it skips.
- It limits nesting only at the interpreter's recursion limit.

Each case has a check here that costs almost nothing unless the body looks suspicious.
"""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Sequence
from functools import cache
from typing import Any, Final, TypeVar, get_args

import msgspec
from msgspec import UNSET, Raw, Struct, UnsetType, inspect
from msgspec.structs import astuple, replace

from wheelsched.core.errors import InvalidRequest, PayloadTooLarge
from wheelsched.core.json_depth import is_deeper
from wheelsched.core.json_lone_surrogates import decode_with_halves
from wheelsched.core.limits import BATCH_ITEMS_MAX, CLAIM_ID_FORM, DEPTH_MAX, REQUEST_BYTES_MAX
from wheelsched.core.schemas import enums
from wheelsched.core.schemas.nulls import type_of, without_nulls
from wheelsched.core.schemas.problem import Fault, refuse

T = TypeVar("T", bound=Struct)

# The values of these fields belong to the client. They are kept as bytes and may contain duplicate keys.
OPAQUE: Final = frozenset({"payload", "result", "error", "progress"})

_TOO_DEEP: Final = f"the body is nested deeper than {DEPTH_MAX}; flatten it, or send the inner part as a string"
# As many values as the largest single request can hold. Decoded, a value takes up to twenty times its bytes.
_VALUES_MAX: Final = REQUEST_BYTES_MAX // 2


encode: Final = msgspec.json.Encoder().encode


# Decoding


def check_utf8(body: bytes) -> None:
    """Raise `InvalidRequest` if the body is not UTF-8, which JSON requires (RFC 8259, section 8.1)."""
    if body.isascii():
        return
    try:
        body.decode()
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"the body is not UTF-8: byte {body[error.start]:#04x} at {error.start}; send JSON as UTF-8") from None


def decode(kind: type[T], body: bytes) -> T:
    """Decode and validate a body as `kind`. Raise `InvalidRequest` with the field, its value, the limit and a remedy."""
    check_utf8(body)
    check_depth(body)
    return decode_part(kind, body)


def check_depth(body: bytes, *, around: int = 0) -> None:
    """Raise `InvalidRequest` if the body is nested too deeply. For part of a body, `around` is the number of enclosing levels."""
    # Too many values take long to measure, and `decode_part` rejects them anyway.
    if not _has_too_many_values(body) and is_deeper(body, DEPTH_MAX - around):
        raise InvalidRequest(_TOO_DEEP)


def _has_too_many_values(body: bytes) -> bool:
    return len(body) > REQUEST_BYTES_MAX and body.count(b",") + body.count(b"[") + body.count(b"{") > _VALUES_MAX


@cache
def _decoder(kind: type[T]) -> msgspec.json.Decoder[T]:
    return msgspec.json.Decoder(kind)


def decode_part(kind: type[T], body: bytes, opaque: frozenset[str] = OPAQUE) -> T:
    """Decode and validate part of a request body as `kind`. Raise `InvalidRequest` if it is invalid.

    The caller must check that the body is UTF-8 and is not nested too deeply. Duplicate keys are rejected, except inside the fields named
    in `opaque`, which hold the client's own JSON.
    """
    if _has_too_many_values(body):
        raise PayloadTooLarge(f"this part of the request has {len(body)} bytes, but the limit is {REQUEST_BYTES_MAX}; send less")
    decoder: msgspec.json.Decoder[T] = _decoder(kind)
    try:
        model = decoder.decode(body)
    except RecursionError:
        raise InvalidRequest(_TOO_DEEP) from None
    except msgspec.DecodeError as error:
        if (reduced := without_nulls(kind, body)) is not None:
            model = decode_part(kind, reduced, opaque)
        elif isinstance(error, msgspec.ValidationError):
            raise refuse([explain(str(error), body, kind)]) from None
        else:
            model = _decode_with_halves(kind, decoder, body, error)
    if opaque is not OPAQUE and type(items := getattr(model, field := _items_field(kind, opaque))) is list:
        if _colons_outside(body, field, items) != _colons(replace(model, **{field: []})):
            check_duplicates(body, opaque)
        return model
    # Every field has one colon, so colons that the decoded model does not explain suggest a duplicate, and the slow check runs. An escaped
    # colon in a string could hide the difference. The envelope around a batch's items has no strings to hide it in.
    if body.count(b":") != _colons(model) or (opaque is OPAQUE and _COLON_ESCAPED.search(body) is not None):
        check_duplicates(body, opaque)
    return model


@cache
def _items_field(kind: type[Struct], opaque: frozenset[str]) -> str:
    return next(name for name in kind.__struct_fields__ if name in opaque)


def _colons_outside(body: bytes, field: str, items: list[Raw]) -> int:
    """Return the number of colons in a batch's body that are not in the items of `field`. This seldom has to read the items."""
    if len(body) == len('{"":[]}') + len(field) + sum(map(len, items)) + len(items) - 1 and items:
        return 1  # there is no room for another field
    joined = b",".join(items)
    start = body.find(joined[:32])
    if start >= 0 and body.startswith(joined, start):
        return body.count(b":", 0, start) + body.count(b":", start + len(joined))
    return body.count(b":") - joined.count(b":")


def decode_batch(kind: type[T], body: bytes, opaque: frozenset[str]) -> T:
    """Decode the body of a batch request as `kind`, leaving its items as `Raw` JSON.

    `opaque` must name the field that holds the items. Raise `PayloadTooLarge` as soon as the decoder finds more items than a batch may
    have.

    Time and memory do not depend on how many JSON values the body holds, because it is only split into fields and items. The remaining
    fields are then decoded as a small body of their own.
    """
    field = _items_field(kind, opaque)
    decoder = _decoder(_outline_of(kind, field))
    try:
        outline = decoder.decode(body)
    except msgspec.ValidationError as error:
        raise _validation_error(error, body, kind, field) from None
    except RecursionError:
        raise InvalidRequest(_TOO_DEEP) from None
    except msgspec.DecodeError as error:
        outline = _decode_with_halves(kind, decoder, body, error, field)
    members = {name: value for name in outline.__struct_fields__ if (value := getattr(outline, name)) is not UNSET}
    items = [*filter(None, astuple(members[field]))] if field in members else []
    others = [value for name, value in members.items() if name != field]
    # Every field has one colon, so an extra colon means that a field was given twice.
    if _colons_outside(body, field, items) != len(members) + _colons(others):
        for name in members:
            quoted = f'"{name}"'.encode()
            if body.count(quoted) > 1 + sum(bytes(value).count(quoted) for value in (*items, *others)):
                raise refuse([_fault([name], f"{name} is given more than once; send it once")])
        raise InvalidRequest("a field is given more than once; send each once")
    if field not in members:
        return decode(kind, encode(members))
    return replace(decode(kind, encode(members | {field: [None] * len(items)})), **{field: items})


@cache
def _outline_of(kind: type[Struct], field: str) -> type[Struct]:
    """Return a model that splits the body of a batch into its fields and items without decoding them.

    The model has the fields of `kind`, each as `Raw` JSON. `field` holds the items, and accepts at most `BATCH_ITEMS_MAX` of them.
    """
    # msgspec checks the length of a list only at its end, but stops at once at an item that an array-like struct has no field for.
    slots = [(f"item_{place}", Raw, Raw()) for place in range(BATCH_ITEMS_MAX)]
    items = msgspec.defstruct("Items", slots, array_like=True, forbid_unknown_fields=True)
    members = [(name, (items if name == field else Raw) | UnsetType, UNSET) for name in kind.__struct_fields__]
    return msgspec.defstruct("Outline", members, forbid_unknown_fields=True)


def _validation_error(error: msgspec.ValidationError, body: bytes, kind: type[Struct], field: str) -> InvalidRequest | PayloadTooLarge:
    """Convert msgspec's validation error into the API error to raise.

    For a batch, `field` names the list of items, and too many items give `PayloadTooLarge`. For any other body, `field` is empty.
    """
    if not (field and str(error).startswith(f"Expected `array` of at most length {BATCH_ITEMS_MAX}")):
        return refuse([explain(str(error), body, kind)])
    detail = f"{field} has more than {BATCH_ITEMS_MAX} items; send several batches"
    return PayloadTooLarge(detail, errors=(_fault([field], detail),))


def _decode_with_halves(
    kind: type[Struct], decoder: msgspec.json.Decoder[T], body: bytes, error: msgspec.DecodeError, field: str = ""
) -> T:
    """Decode a body that msgspec rejected with `error` again, this time tolerating lone surrogates (halves of UTF-16 pairs).

    They are allowed only in the client's own JSON, such as a payload. Names and labels must still be valid Unicode.
    """
    if b"\\u" not in body:
        raise _malformed(error, body) from None
    try:
        return decode_with_halves(decoder.decode, body)
    except msgspec.ValidationError as other:
        raise _validation_error(other, body, kind, field) from None
    except RecursionError:
        raise InvalidRequest(_TOO_DEEP) from None
    except msgspec.DecodeError as other:
        if "UTF-8" in str(other):
            raise InvalidRequest("a lone surrogate is allowed only in payload, result, error and progress; send valid Unicode") from None
        raise _malformed(other, body) from None


_COLON_ESCAPED: Final = re.compile(rb"\\u003[aA]")


def _colons(value: Any) -> int:
    """Return the number of colons that the JSON of the decoded `value` should contain.

    A body with more colons probably has a duplicate field, which decoding dropped. The count assumes that no colon in a string was escaped.
    It also assumes that every omitted field is `UNSET`, so request models must not have any other default.
    """
    kind = type(value)
    if isinstance(value, str):
        return value.count(":")
    if kind is Raw:
        return bytes(value).count(b":")
    if kind is dict:
        return sum(1 + key.count(":") + (item.count(":") if type(item) is str else _colons(item)) for key, item in value.items())
    if kind is list:
        return sum(map(_colons, value))
    if not isinstance(value, Struct):
        return 0
    count = 1 if kind.__struct_config__.tag_field else 0
    for item in astuple(value):
        if item is UNSET:
            continue
        count += 1
        # The common types are handled inline to avoid a call, because this runs for every job of a batch.
        item_kind = item.__class__
        if item_kind is str:
            count += item.count(":")
        elif item_kind is Raw:
            count += bytes(item).count(b":")
        elif item_kind is not int and item_kind is not float:
            count += _colons(item)
    return count


class _Pairs(list[tuple[str, Any]]):
    """A JSON object as a list of its fields in order, including duplicates."""


def check_duplicates(body: bytes, opaque: frozenset[str]) -> None:
    """Raise `InvalidRequest` if a field appears twice, except inside the `opaque` fields.

    This is slow, so use it only on suspect bodies.
    """
    try:
        document = json.loads(body, object_pairs_hook=_Pairs, parse_int=str, parse_float=str)
    except RecursionError:
        raise InvalidRequest(_TOO_DEEP) from None
    faults: list[Fault] = []
    _find_duplicates(document, "", faults, opaque)
    if faults:
        raise refuse(faults)


def _find_duplicates(value: Any, pointer: str, faults: list[Fault], opaque: frozenset[str]) -> None:
    if isinstance(value, _Pairs):
        seen = set()
        for name, item in value:
            place = f"{pointer}/{escape_pointer(name)}"
            if name in seen:
                faults.append({"pointer": place, "detail": f"{place[1:]} is given more than once; send it once"})
            seen.add(name)
            if name not in opaque:
                _find_duplicates(item, place, faults, opaque)
    elif isinstance(value, list):
        for index, item in enumerate(value):
            _find_duplicates(item, f"{pointer}/{index}", faults, opaque)


# Error messages

_AT_BYTE: Final = re.compile(r"\(byte (\d+)\)")
_NOT_JSON: Final = (b"NaN", b"Infinity", b"-Infinity", b"-NaN")
_PATH: Final = re.compile(r" - at (`key` in )?`\$([^`]*)`$")
_STEP: Final = re.compile(r"\.([^.\[]+)|\[(\d+|\.\.\.)\]")
_EXPECTED: Final = re.compile(r"Expected `([^`]*)`(.*)")
_BOUND: Final = re.compile(r"(>=|<=|>|<) ([-0-9.e+]+)")
_TYPE_NAMES: Final = {
    "str": "a string",
    "int": "an integer",
    "float": "a number",
    "bool": "true or false",
    "object": "an object",
    "array": "an array",
    "null": "null",
}
_KINDS: Final = {str: "str", int: "int", float: "float", bool: "bool", dict: "object", list: "array", type(None): "null"}
_REMEDIES: Final = {
    "lease_s": "send heartbeats to extend the lease instead",
    "wait_s": "claim again when the wait ends",
    "max": "claim again for more",
    "payload": "store it elsewhere and send a reference",
    "idempotency_key": "for a single job, send the Idempotency-Key header instead",
    "window_s": "choose a smaller window",
    "attempt": "it is counted by the server",
}
# Fields that a job has but a job template does not, each with the advice to give.
_JOB_ONLY_FIELDS: Final = {
    "run_at": "the schedule gives its runs their times, so remove it",
    "delay_s": "the schedule gives its runs their times, so remove it; use jitter_s to delay all runs",
    "idempotency_key": "each run has a key of its own, derived from its job id and time, so remove it",
}
_VALUE_LENGTH_MAX: Final = 60
_MISSING: Final = object()


def _malformed(error: msgspec.DecodeError, body: bytes) -> InvalidRequest:
    text = str(error)
    match = _AT_BYTE.search(text)
    if not body.strip():
        return InvalidRequest("the body is empty; send a JSON object")
    if match is None:
        return InvalidRequest(f"the body is not valid JSON: {text[0].lower()}{text[1:]}")
    at = int(match[1])
    # A minus sign comes one byte before the position that msgspec reports.
    for start in (max(0, at - 1), at):
        word = next((word for word in _NOT_JSON if body.startswith(word, start)), None)
        if word is not None and (start == at or word[:1] == b"-"):
            return InvalidRequest(f"{word.decode()} at byte {start} is not valid JSON; send null or a string instead")
    return InvalidRequest(f"the body is not valid JSON: {text.removeprefix('JSON is malformed: ')}")


def explain(message: str, body: bytes, model: type[Struct]) -> Fault:
    """Turn msgspec's message about valid JSON that does not fit `model` into a pointer and a detail for the caller."""
    match = _PATH.search(message)
    in_key, path = (bool(match[1]), match[2]) if match else (False, "")
    what = message[: match.start()] if match else message
    document = _parsed(body)
    steps, value = _follow(document, path, message)
    if what.startswith("Object contains unknown field"):
        steps.append(what.split("`")[1])
        return _fault(steps, f"unknown field {_place(steps)}; {_unknown_field_remedy(model, document, steps)}")
    if what.startswith("Object missing required field"):
        steps.append(what.split("`")[1])
        return _fault(steps, f"{_place(steps)} is required")
    if what.startswith(("Invalid enum value", "Invalid value")):
        return _fault(steps, f"{_place(steps)} {_shown(value)} is not an allowed value{_choices(steps, value)}")
    if what.startswith("Number out of range"):
        return _fault(steps, f"{_place(steps)} {_shown(value)} is out of range; send a number that a double can hold")
    expected = _EXPECTED.match(what)
    if expected is None:
        return _fault(steps, f"{_place(steps)}: {what}")
    place = f"a name in {_place(steps)}" if in_key else _place(steps)
    kind, rest = expected[1], expected[2]
    if rest.startswith(" matching regex "):
        form = f"be {CLAIM_ID_FORM}" if steps[-1:] == ["claim_id"] else "match " + rest.removeprefix(" matching regex ")
        return _fault(steps, f"{place} {_shown(value)} must {form}")
    bound = _BOUND.search(rest)
    if bound is None:
        kinds = " or ".join(_TYPE_NAMES.get(word, word) for word in kind.split(" | "))
        # msgspec names the type that it found, except for the tag of a union.
        got = rest.split("`")[1] if rest.startswith(", got") else _KINDS.get(type(value), "")
        if got == "null":
            return _fault(steps, f"{place} cannot be null; expected {kinds}")
        return _fault(steps, f"{place} {_shown(value)} is {_TYPE_NAMES.get(got, 'something else')}; expected {kinds}")
    return _fault(steps, f"{place} {_bound(kind, bound, value)}{_remedy(steps)}")


def _bound(kind: str, bound: re.Match[str], value: Any) -> str:
    """Describe a broken limit: `50000 is above 43200`, or `has 17 entries, above 16`."""
    sign, number = bound[1], bound[2].removesuffix(".0")
    word = {">=": "below", "<=": "above", ">": "not above", "<": "not below"}[sign]
    if kind in ("int", "float") or value is _MISSING:
        return f"{_shown(value)} is {word} {number}"
    noun = {"str": "characters", "array": "items"}.get(kind, "entries")
    return f"has {len(value)} {noun}, {word} {number}"


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    return dict(pairs)


def _parsed(body: bytes) -> Any:
    if _has_too_many_values(body):
        return _MISSING
    try:
        # The hook runs Python code for each object, which lets a thread that parses a large body release the GIL.
        return json.loads(body, object_pairs_hook=_object)
    except (ValueError, RecursionError):
        return _MISSING


def _follow(document: Any, path: str, message: str) -> tuple[list[str], Any]:
    steps: list[str] = []
    value = document
    for name, index in _STEP.findall(path):
        if index == "...":
            # msgspec does not say which value of a mapping is wrong, so take the first that is not a string.
            found = [(key, item) for key, item in value.items() if not isinstance(item, str)] if isinstance(value, dict) else []
            name, value = found[0] if found else ("…", _MISSING)
            steps.append(name)
            continue
        steps.append(name or index)
        if isinstance(value, dict):
            value = value.get(name, _MISSING)
        elif isinstance(value, list) and index and int(index) < len(value):
            value = value[int(index)]
        else:
            value = _MISSING
    return steps, value


def _fault(steps: Sequence[str], detail: str) -> Fault:
    return {"pointer": "".join("/" + escape_pointer(step) for step in steps), "detail": detail}


def _place(steps: Sequence[str]) -> str:
    return ".".join(steps) if steps else "the body"


def _shown(value: Any) -> str:
    if value is _MISSING:
        return ""
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= _VALUE_LENGTH_MAX else text[:_VALUE_LENGTH_MAX] + "…"


def shown(value: object) -> str:
    """Format a value for an error message: as JSON, truncated if it is long."""
    return _shown(value)


def _unknown_field_remedy(model: type[Struct], document: Any, steps: Sequence[str]) -> str:
    """Return advice on an unknown field in a request, such as the most similar field that is allowed in its place.

    `steps` is the path from the root of `document` to that field.
    """
    *parents, name = steps
    if "job_template" in parents and name in _JOB_ONLY_FIELDS:
        return _JOB_ONLY_FIELDS[name]
    if name == "idempotency_key":
        return _REMEDIES[name]
    known = _field_names(type_of(model), document, parents)
    # Comparing takes time in proportion to the name's length, and a long name resembles no field anyway.
    close = difflib.get_close_matches(name.lower(), known, n=1, cutoff=0.7) if len(name) <= _VALUE_LENGTH_MAX else []
    if close:
        return f"did you mean {close[0]}?"
    return "remove it, or see /openapi.json for the allowed fields"


def _field_names(kind: inspect.Type, value: Any, steps: Sequence[str]) -> set[str]:
    """Return the field names that are allowed in a nested object of a request.

    `value` is parsed JSON of the type `kind`, and `steps` is the path from there to the object. In a tagged union, only the variant that
    was sent counts.
    """
    members = value if isinstance(value, dict) else {}
    match kind:
        case inspect.Metadata():
            return _field_names(kind.type, value, steps)
        case inspect.UnionType():
            return {name for variant in kind.types for name in _field_names(variant, value, steps)}
        case inspect.StructType() if kind.tag_field is None or members.get(kind.tag_field, kind.tag) == kind.tag:
            fields = {field.encode_name: field.type for field in kind.fields}
            if not steps:
                return {*fields, kind.tag_field} if kind.tag_field else set(fields)
            if steps[0] in fields:
                return _field_names(fields[steps[0]], members.get(steps[0]), steps[1:])
        case inspect.ListType() if steps:
            return _field_names(kind.item_type, None, steps[1:])
        case inspect.DictType() if steps:
            return _field_names(kind.value_type, members.get(steps[0]), steps[1:])
    return set()


def _remedy(steps: Sequence[str]) -> str:
    way = _REMEDIES.get(steps[-1]) if steps else None
    return f"; {way}" if way else ""


# The allowed values of each field, in the order of their declaration. msgspec's own type information sorts them.
_CHOICES: Final[dict[str, Sequence[object]]] = {
    "priority": get_args(enums.PriorityName),
    "outcome": get_args(enums.OutcomeName),
    "class": ("precise", "flexible"),  # this and `type` are tags of the models in `jobs.py`, which depends on this module
    "when": get_args(enums.WhenName),
    "on_conflict": get_args(enums.OnConflictName),
    "type": ("task", "http"),
    "method": get_args(enums.MethodName),
    "level": get_args(enums.LogLevelName),
    "policy": get_args(enums.MissedPolicy),
    "overlap": get_args(enums.OverlapPolicy),
    "scopes": get_args(enums.ScopeName),
}


def _choices(steps: Sequence[str], value: object) -> str:
    if list(steps) == ["when"] and value == "failed":  # a flow's task may have this value, and a parent may not
        return f"; expected one of {', '.join(get_args(enums.ParentWhenName))}"
    # For an item of a list, use the choices of the list's field.
    choices = next((_CHOICES.get(step) for step in reversed(steps) if not step.isdecimal()), None)
    return f"; expected one of {', '.join(map(str, choices))}" if choices else ""


def escape_pointer(step: str) -> str:
    """Escape one segment of a JSON pointer (RFC 6901, section 3)."""
    return step.replace("~", "~0").replace("/", "~1")
