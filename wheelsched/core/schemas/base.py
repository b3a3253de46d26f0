"""The base classes, field types and checks that all request and response models share.

Bounds are declared in annotations and checked by msgspec. Patterns are declared only for the OpenAPI document. Names are checked by
`check_name` instead, which caches valid ones, because matching a regular expression costs more than decoding the rest of a request.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, ClassVar, Final, TypeVar

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from wheelsched.core import limits
from wheelsched.core.errors import PayloadTooLarge
from wheelsched.core.instants import to_ms
from wheelsched.core.schemas.problem import Fault, Problem, invalid
from wheelsched.core.schemas.strict_json import shown

T = TypeVar("T")
D = TypeVar("D")

NAME_PATTERN: Final = f"^{limits.NAME_PATTERN}$"
_NAME: Final = re.compile(limits.NAME_PATTERN + r"\Z")
_NAME_LETTER: Final = re.compile(r"[A-Za-z0-9._-]")
_known_names: set[str] = set()
_KNOWN_NAMES_MAX: Final = 10_000


Name = Annotated[
    str,
    Meta(
        description="1 to 128 characters from A-Z a-z 0-9 . _ -, starting with a letter or digit.",
        extra_json_schema={"pattern": NAME_PATTERN, "minLength": 1, "maxLength": limits.NAME_LENGTH_MAX},
    ),
]
Instant = Annotated[str, Meta(description="An RFC 3339 timestamp with an offset or Z.", extra_json_schema={"format": "date-time"})]
Json = Annotated[Raw, Meta(description="Any JSON value. It is returned byte for byte.")]
_LabelValue = Annotated[str, Meta(extra_json_schema={"maxLength": limits.LABEL_VALUE_LENGTH_MAX})]
Labels = Annotated[
    dict[str, _LabelValue],
    Meta(
        description=(
            f"Up to {limits.LABELS_MAX} string pairs. Names have 1 to {limits.LABEL_KEY_LENGTH_MAX} characters, and values up to "
            f"{limits.LABEL_VALUE_LENGTH_MAX}."
        ),
        max_length=limits.LABELS_MAX,
        extra_json_schema={"propertyNames": {"minLength": 1, "maxLength": limits.LABEL_KEY_LENGTH_MAX}},
    ),
]

LeaseS = Annotated[float, Meta(ge=limits.LEASE_S_MIN, le=limits.LEASE_S_MAX, description="Length of the lease in seconds.")]
DelayS = Annotated[
    float, Meta(ge=0, description="Seconds to wait after the request is accepted.", extra_json_schema={"maximum": limits.DELAY_S_MAX})
]
SpreadS = Annotated[float, Meta(ge=0, le=limits.WINDOW_S_MAX, description="Spread the jobs over a window of this many seconds, by job id.")]
TimeoutS = Annotated[float, Meta(ge=limits.TIMEOUT_S_MIN, le=limits.TIMEOUT_S_MAX, description="How long one attempt may run, in seconds.")]


def batch_item(model_name: str) -> Meta:
    """Return an annotation that tells the OpenAPI document which model the items of a batch have.

    The items themselves are declared as raw JSON and decoded one by one, so that an invalid item does not fail the whole batch.
    """
    return Meta(extra_json_schema={"$ref": f"#/components/schemas/{model_name}"})


BATCH_LENGTH: Final = Meta(min_length=1, extra_json_schema={"maxItems": limits.BATCH_ITEMS_MAX})


class RequestModel(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The base class of request bodies. Unknown fields are rejected, and every optional field must default to `UNSET`."""

    # False for a PATCH, where null could mean a reset, and for a selection, which an omitted field would widen.
    null_means_omitted: ClassVar[bool] = True


class Nothing(RequestModel, kw_only=True):
    """An empty request body, or an empty object."""


class ResponseModel(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    """The base class of response bodies. Fields that are `UNSET` are omitted from the JSON."""


class BatchItemResponse(ResponseModel, kw_only=True):
    """The result of one item in a batch. `status` is the HTTP status that the item would have received as a request of its own."""

    status: int
    problem: Problem | UnsetType = UNSET


def given(value: T | UnsetType | None, default: D) -> T | D:
    """Return the value of a request field, or `default` if the field was omitted or null."""
    return default if value is None or isinstance(value, UnsetType) else value


def ms_of(seconds: float | UnsetType | None, default: D) -> int | D:
    """Convert a request field from seconds to milliseconds. Return `default` if the field was omitted or null."""
    return default if seconds is None or isinstance(seconds, UnsetType) else to_ms(seconds)


def check_item_count(items: Sequence[Raw], field: str) -> None:
    """Raise `PayloadTooLarge` if a batch has too many items. Like a limit on bytes, this is a size limit, so the status is 413."""
    if len(items) > limits.BATCH_ITEMS_MAX:
        detail = f"{field} has {len(items)} items, but the limit is {limits.BATCH_ITEMS_MAX}; send several batches"
        raise PayloadTooLarge(detail, errors=({"pointer": "/" + field, "detail": detail},))


def check_name(name: str, pointer: str, what: str) -> None:
    """Raise `InvalidRequest` unless `name` is valid for a queue, worker, schedule or tenant. The message names the invalid character."""
    if name in _known_names:
        return
    if _NAME.match(name) is None:
        raise invalid(
            pointer,
            f"{what} {shown(name)} {_fault_of_name(name)}; use 1 to 128 characters from A-Z a-z 0-9 . _ -, starting with a letter or digit",
        )
    if len(_known_names) >= _KNOWN_NAMES_MAX:
        _known_names.clear()
    _known_names.add(name)


def _fault_of_name(name: str) -> str:
    if not name:
        return "is empty"
    for character in name:
        if _NAME_LETTER.match(character) is None:
            return f"contains {shown(character)} (U+{ord(character):04X})"
    if len(name) > limits.NAME_LENGTH_MAX:
        return f"has {len(name)} characters, but the limit is {limits.NAME_LENGTH_MAX}"
    return f"starts with {shown(name[0])}"


def check_labels(labels: dict[str, str], faults: list[Fault]) -> None:
    for key, value in labels.items():
        if not 1 <= len(key) <= limits.LABEL_KEY_LENGTH_MAX:
            faults.append(
                {
                    "pointer": "/labels",
                    "detail": f"the label name {shown(key)} has {len(key)} characters; 1 to {limits.LABEL_KEY_LENGTH_MAX} are allowed",
                }
            )
        if len(value) > limits.LABEL_VALUE_LENGTH_MAX:
            faults.append(
                {
                    "pointer": "/labels",
                    "detail": (
                        f"the value of label {shown(key)} has {len(value)} characters, but the limit is {limits.LABEL_VALUE_LENGTH_MAX}"
                    ),
                }
            )
